"""Ports that are opened in addition to MPI's accept connections only from the same machine."""

from __future__ import annotations

from types import SimpleNamespace

import psutil
import torch
from tensorboard import program

from pushreduce.communication.runtime.devices import host_memory


def listening_addresses(port: int) -> set[str]:
    """Returns the addresses on which this process listens at `port`."""
    connections = psutil.Process().net_connections("inet")
    return {
        each.laddr.ip for each in connections if each.status == psutil.CONN_LISTEN and each.laddr.port == port
    }


def test_the_store_of_a_device_group_listens_only_on_loopback() -> None:
    host = SimpleNamespace(
        rank=0, size=1, shared=lambda size, dtype: torch.zeros(size, dtype=dtype), barrier=lambda: None
    )
    store = host_memory.open_store(host)  # type: ignore[arg-type]
    store.set("key", "value")
    assert store.get("key") == b"value"
    assert listening_addresses(store.port) == {"127.0.0.1"}


def test_tensorboard_listens_only_on_loopback_by_default() -> None:
    board = program.TensorBoard()
    board.configure(argv=["tensorboard", "--logdir", "runs", "--port", "0"])
    server = program.WerkzeugServer(lambda *_: [], board.flags)
    try:
        assert listening_addresses(server.server_port) == {"127.0.0.1"}
    finally:
        server.server_close()
