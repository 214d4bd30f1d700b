"""Names the host that cannot be reached. gloo would wait for it for more than two minutes, and say nothing."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait

import torch.distributed as dist

from pushreduce.communication.runtime.launch import StartupError, has_agent

_SECONDS_TO_TRY = 10.0
_SECONDS_FOR_GLOO = 8.0


def connect_or_explain[T](
    store: dist.Store, rank: int, hosts: Sequence[str], addresses: Sequence[str], connect: Callable[[], T]
) -> T:
    """Returns the result of `connect`. It is collective, and the sequences have an entry for each rank.

    Raises:
        StartupError: if one host cannot call another, and `connect` does not succeed without that.
    """
    leaders = sorted({addresses.index(address) for address in addresses})
    if len(leaders) == 1:
        return connect()
    family = socket.AF_INET6 if ":" in addresses[rank] else socket.AF_INET
    with socket.create_server((addresses[rank], 0), family=family, backlog=len(leaders)) as listener:
        if rank in leaders:
            store.set(f"port/{rank}", str(listener.getsockname()[1]))
            ports = store.multi_get([f"port/{leader}" for leader in leaders])
            with ThreadPoolExecutor(len(leaders)) as pool:
                answers = pool.map(is_listening, [addresses[leader] for leader in leaders], map(int, ports))
            store.set(
                f"missed/{rank}", " ".join(str(a) for a, b in zip(leaders, answers, strict=True) if not b)
            )
        missed = store.multi_get([f"missed/{leader}" for leader in leaders])
    pairs = [
        (caller, int(callee)) for caller, its in zip(leaders, missed, strict=True) for callee in its.split()
    ]
    if not pairs:
        return connect()
    outcome: Future[T] = Future()

    def try_anyway() -> None:  # gloo may need only the other direction.
        try:
            outcome.set_result(connect())
        except (RuntimeError, OSError) as error:
            outcome.set_exception(error)

    threading.Thread(target=try_anyway, daemon=True).start()
    if wait([outcome], _SECONDS_FOR_GLOO).done and outcome.exception() is None:
        return outcome.result()
    caller, callee = pairs[0]
    raise unreachable(hosts[caller], hosts[callee], addresses[callee])


def unreachable(caller: str, callee: str, address: str) -> StartupError:
    """Returns the error for a host that cannot call another at `address`."""
    alternative = "remove --trusted-network, so that one port is enough"
    if not has_agent():
        alternative = "use --join, which needs one port on one host"
    return StartupError(
        f"{caller} cannot reach {callee} at {address}: allow TCP connections on all ports between them, "
        f"or {alternative}"
    )


def is_listening(address: str, port: int) -> bool:
    """Returns whether a call from this host to a port is accepted."""
    try:
        socket.create_connection((address, port), _SECONDS_TO_TRY).close()
    except OSError:
        return False
    return True
