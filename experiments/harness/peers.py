"""PyTorch's own ways to train on several hosts, over gloo. Each is a context in which a model is trained together."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from typing import Any

import torch
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

import pushreduce

POWER_SGD_RANK = 4
_OUTER_LR = 0.7
_OUTER_MOMENTUM = 0.9
"""This and the outer learning rate are those of the DiLoCo paper."""


@contextmanager
def ddp(model: nn.Module, hook: str) -> Iterator[nn.Module]:
    """Yields `model` in a DDP wrapper on the default process group. `hook` is "", "fp16", "powersgd" or "ours"."""
    # The PowerSGD hook deadlocks on gloo if there are several buckets.
    one_bucket_mb = 1 + sum(each.nbytes for each in model.parameters()) // 2**20
    net = nn.parallel.DistributedDataParallel(
        model, bucket_cap_mb=one_bucket_mb if hook == "powersgd" else None
    )
    if hook == "fp16":
        net.register_comm_hook(None, fp16_compress_hook)
    elif hook == "powersgd":
        net.register_comm_hook(PowerSGDState(None, POWER_SGD_RANK, start_powerSGD_iter=2), powerSGD_hook)
    elif hook == "ours":
        net.register_comm_hook(pushreduce.CompressionState(bits="auto"), pushreduce.compression_hook)
    yield net
    net._remove_autograd_hooks()


@contextmanager
def bare_allreduce(model: nn.Module, optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Makes each step of `optimizer` overlap gloo's all-reduce of a spare vector of the model's size.

    Nothing is copied or applied, so this shows what the network alone takes from the computation.
    """
    vector = torch.zeros(sum(each.numel() for each in model.parameters()))
    in_flight: list[Any] = []

    def send(*_: object) -> None:
        while in_flight:
            in_flight.pop().wait()
        in_flight.append(distributed.all_reduce(vector, async_op=True))

    with optimizer.register_step_post_hook(send):
        yield
    in_flight.pop().wait()


def require_torchft() -> None:
    """Raises ValueError if torchft is not installed."""
    if find_spec("torchft") is None:
        raise ValueError(
            "torchft is not installed: leave it out of --systems, or run pip install torchft==0.2.0 "
            "opentelemetry-sdk==1.39.1 opentelemetry-exporter-otlp-proto-http==1.39.1"
        )


@contextmanager
def torchft_diloco(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    period: int,
    rank: int,
    size: int,
    allgather: Callable[[Any], list[Any]],
) -> Iterator[Any]:
    """Adds an outer step of torchft's DiLoCo to every `period` steps of `optimizer`, and yields torchft's manager.

    Each rank is its own replica group. A lighthouse on rank 0 tracks the membership.
    """
    os.environ.setdefault("RUST_LOG", "error")  # It logs a dozen lines per outer step by default.
    os.environ["TORCHFT_USE_OTEL"] = "false"  # This turns its telemetry off.
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    host = socket.gethostname()
    with ExitStack() as stack:
        address = None
        if rank == 0:
            lighthouse = LighthouseServer(bind="[::]:0", min_replicas=size)
            stack.callback(lighthouse.shutdown)
            address = lighthouse.address()
        store = distributed.TCPStore(host, 0, is_master=True, wait_for_workers=False)
        manager = Manager(
            pg=ProcessGroupGloo(),
            load_state_dict=None,
            state_dict=None,
            min_replica_size=size,
            use_async_quorum=False,
            rank=0,
            world_size=1,
            store_addr=host,
            store_port=store.port,
            lighthouse_addr=allgather(address)[0],
            replica_id=f"worker{rank}",
            init_sync=False,
        )
        stack.callback(manager.shutdown)
        weights = nn.ParameterList(model.parameters())
        outer = torch.optim.SGD(weights, _OUTER_LR, _OUTER_MOMENTUM, nesterov=True)
        with DiLoCo(manager, [weights], optimizer, [outer], sync_every=period, use_bucketization=False):
            yield manager
        allgather(None)  # No rank may need the lighthouse when it stops.


def check_outer_steps(manager: Any, expected: int) -> None:
    """Raises RuntimeError if torchft's manager has not taken that many outer steps. It discards one after an error."""
    if manager.current_step() != expected:
        raise RuntimeError("torchft discarded an outer step, so its results are wrong: run it again")
