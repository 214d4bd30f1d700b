"""Real programs whose ranks average within their host as ranks with one GPU each do. Gloo stands in for NCCL."""

from __future__ import annotations

import pytest
from launch import ROOT, launched, python, run_command
from slow_cases import slow

PROGRAM = """
import torch, torch.distributed
from pushreduce.algorithms.lasgd.algorithm import LASGD
from pushreduce.algorithms.worker.host_worker import HostWorker
from pushreduce.algorithms.worker import host_weights
from pushreduce.algorithms.worker.host_exchange import DeviceExchange
from pushreduce.communication.runtime.health.shutdown import shut_down
from pushreduce.communication.mpi.connection import connect

host_weights.exchange_for = lambda parameters: DeviceExchange
communicator = connect(worker="host")
is_last = communicator.rank == communicator.size - 1


def problem(place):
    if is_last and place == PLACE:
        raise KIND("first line\\nthe last line")


def allocate(*arguments, make=DeviceExchange.__init__):
    problem("allocate")
    make(*arguments)


DeviceExchange.__init__ = allocate
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
worker = HostWorker(model, optimizer, communicator, lambda leaders: LASGD(model, optimizer, leaders))
for step in range(5):
    if step == 3:
        problem("step")
    model(torch.ones(2, 4)).sum().backward()
    worker.step(num_samples=2)
    optimizer.zero_grad()
worker.finish()
assert not torch.distributed.is_initialized(), "the user's own group"
devices = worker.weights._exchange._devices
shut_down()
assert devices._group is None
if communicator.rank == 0:
    print("weight", model.weight[0, 0].item())
"""


@pytest.mark.parametrize(
    ("place", "kind", "exit_code", "expected"),
    [
        ("nowhere", "RuntimeError", 0, "weight "),
        slow("allocate", "MemoryError", 1, "AgreedError: there is not enough memory"),
        slow("step", "KeyError", 1, "the last line"),
    ],
)
def test_programs_exit_with_the_cause_of_a_fault(place, kind, exit_code, expected, tmp_path):
    """The fault occurs on one of three ranks, while the others wait for that rank."""
    program = tmp_path / "own_loop.py"
    program.write_text(PROGRAM.replace("PLACE", repr(place)).replace("KIND", kind))
    command = launched(3, python(str(program)))
    finished = run_command(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")}, timeout_seconds=60)
    assert finished.exit_code == exit_code, finished.output
    assert expected in finished.output
    assert ("Traceback" in finished.output) == (exit_code == 1), finished.output
