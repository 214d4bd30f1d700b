"""If an SGP rank ends early in any way while messages are in flight, no other rank is left waiting."""

from __future__ import annotations

import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
from launch import ROOT, Job, launched, python
from slow_cases import slow

NUM_RANKS = 3
ENDS_WITHIN_SECONDS = 10.0

OWN_LOOP = """
import os, signal, sys
from pathlib import Path
from pushreduce.communication.mpi import connection
communicator = connection.connect()
import torch
from pushreduce.algorithms.sgp.algorithm import SGP
from pushreduce.communication.mpi.rma.publisher import Publisher
from pushreduce.communication.mpi.rma.push_sum_window import PushSumWindow
from pushreduce.algorithms.sgp.settings import SGPSettings

FAULT_ROUND = 20
how, rank = sys.argv[1], communicator.rank
is_faulty = rank == communicator.size - 1
Path(f"pid.rank{rank}").write_text(str(os.getpid()))

def fault():
    Path("fault").touch()
    if how.startswith("killed"):
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "exits":
        sys.exit(3)
    raise KeyError("the user's own mistake")

publish, put = Publisher._publish, PushSumWindow._put
def fail_before_publishing(self, put):
    if put.round_number == FAULT_ROUND:
        fault()
    publish(self, put)
def fail_in_a_slot(self, buffer, round_number, slots):
    if round_number == FAULT_ROUND:
        fault()
    put(self, buffer, round_number, slots)
if how.endswith("in-a-put"):  # ranks on one host would not use puts
    PushSumWindow.__init__.__kwdefaults__["in_place"] = False
if is_faulty and how.endswith("in-a-put"):
    Publisher._publish = fail_before_publishing
if is_faulty and how.endswith("in-a-slot"):
    PushSumWindow._put = fail_in_a_slot

model = torch.nn.Linear(1000, 1)
worker = SGP(model, torch.optim.SGD(model.parameters(), lr=0.1), communicator, SGPSettings(tau=1))
step = 0
while how != "ends-without-close" or step < 2 * FAULT_ROUND:
    if is_faulty and step == FAULT_ROUND and not how.endswith(("in-a-put", "in-a-slot", "without-close")):
        fault()
    model(torch.ones(2, 1000)).sum().backward()
    worker.step(num_samples=2)
    step += 1
"""


@contextmanager
def started(how: str, cwd: Path) -> Iterator[Job]:
    """Starts the job, cold if the launcher must kill the other ranks, as warm ranks end with their clients."""
    (cwd / "own_loop.py").write_text(OWN_LOOP)
    program = ["own_loop.py", how]
    is_cold = how in ("killed", "killed-in-a-put", "killed-in-a-slot", "raises")
    command = launched(NUM_RANKS, ["python", *program] if is_cold else python(*program))
    job = Job(command, cwd, {"PYTHONPATH": str(ROOT / "src")}, cwd / "log")
    try:
        yield job
    finally:
        job.kill()


def living_ranks(cwd: Path) -> list[psutil.Process]:
    """Returns the ranks of a finished job that are still alive after a grace period."""
    found = []
    for rank in range(NUM_RANKS):
        pid = int((cwd / f"pid.rank{rank}").read_text())
        if psutil.pid_exists(pid):
            found.append(psutil.Process(pid))
    return psutil.wait_procs(found, timeout=ENDS_WITHIN_SECONDS)[1]


@pytest.mark.slow_except("raises-in-a-put")
@pytest.mark.parametrize(
    "how",
    [
        slow("killed"),
        slow("killed-in-a-put"),
        slow("killed-in-a-slot"),
        slow("raises"),
        "raises-in-a-put",
        slow("raises-in-a-slot"),
        "exits",
    ],
)
def test_all_ranks_exit_soon_after_one_fails(how, tmp_path):
    with started(how, tmp_path) as job:
        job.wait_until((tmp_path / "fault").exists)
        finished = job.finish(ENDS_WITHIN_SECONDS)
    assert finished.exit_code not in (0, 2), finished.output
    assert living_ranks(tmp_path) == []
    if how == "killed":
        assert finished.exit_code in (signal.SIGKILL, 128 + signal.SIGKILL)
    if how.startswith("killed"):
        assert f"rank {NUM_RANKS - 1} on {socket.gethostname()} is gone (killed" in finished.output
    else:
        assert " is gone (" not in finished.output, "the rank has reported the cause itself"
    if how.startswith("raises"):
        assert f"[rank {NUM_RANKS - 1} on" in finished.output
        assert 'KeyError: "the user\'s own mistake"' in finished.output
    if how == "exits":
        assert "since another rank ended" in finished.output


@pytest.mark.slow
def test_a_script_may_end_without_finish_and_close(tmp_path):
    with started("ends-without-close", tmp_path) as job:
        finished = job.finish()
    assert finished.exit_code == 0, finished.output
    assert "Traceback" not in finished.output
    assert living_ranks(tmp_path) == []
