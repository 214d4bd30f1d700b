"""What is opened beside MPI's own ports is for this machine only."""

from __future__ import annotations

from types import SimpleNamespace

import psutil
import torch
from tensorboard import program

from pushreduce.communication.mpi.collectives import host_devices


def listening_addresses(port: int) -> set[str]:
    """Of this process."""
    connections = psutil.Process().net_connections("inet")
    return {
        each.laddr.ip for each in connections if each.status == psutil.CONN_LISTEN and each.laddr.port == port
    }


def test_gpus_of_a_host_meet_where_no_other_host_comes_in() -> None:
    host = SimpleNamespace(
        rank=0, size=1, shared=lambda size, dtype: torch.zeros(size, dtype=dtype), barrier=lambda: None
    )
    store = host_devices._meet(host)  # type: ignore[arg-type]
    store.set("key", "value")
    assert store.get("key") == b"value"
    assert listening_addresses(store.port) == {"127.0.0.1"}


def test_tensorboard_as_the_program_has_it_started_answers_this_machine_only() -> None:
    board = program.TensorBoard()
    board.configure(argv=["tensorboard", "--logdir", "runs", "--port", "0"])
    server = program.WerkzeugServer(lambda *_: [], board.flags)
    try:
        assert listening_addresses(server.server_port) == {"127.0.0.1"}
    finally:
        server.server_close()
