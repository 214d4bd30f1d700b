"""Tests a user's loop that exits without `finish()`.

The job ends cleanly if no other rank still needs the exiting one. Otherwise it prints one line and exits with code 2.
"""

from __future__ import annotations

import re

import pytest
from launch import ROOT, launched, python, run_command
from slow_cases import slow

pytest.importorskip("horovod.torch")

OWN_LOOP = """
import sys, time
from pathlib import Path
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime import connection
communicator = connection.connect()
import torch
from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.algorithms.worker.worker import build_algorithm

shutdown._EXIT_PATIENCE_SECONDS = 0.5
rank = communicator.rank
is_last = rank == communicator.size - 1

def make(name, settings=None):
    model = torch.nn.Linear(10, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return build_algorithm(name, model, optimizer, communicator, settings)

def train(algorithm, num_steps):
    for _ in range(num_steps):
        algorithm.model(torch.ones(2, 10)).sum().backward()
        algorithm.step(num_samples=2)
"""


def run(tmp_path, num_ranks, body, **variables):
    (tmp_path / "own_loop.py").write_text(OWN_LOOP + body)
    command = launched(num_ranks, python("own_loop.py"))
    return run_command(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src"), **variables})


UNEQUAL_STEPS = """
def main():  # the algorithm ends with it
    algorithm = make("{name}")
    train(algorithm, 6)
    algorithm.finish()
    train(algorithm, 11 if is_last else 40)
    if rank == 0:
        algorithm.finish()
main()
"""


@pytest.mark.slow_except("lasgd-2-torch")
@pytest.mark.parametrize(
    ("name", "num_ranks", "backend"),
    [
        slow("allreduce", 3, "mpi"),
        ("lasgd", 2, "mpi"),
        slow("sgp", 3, "mpi"),
        ("lasgd", 2, "torch"),
        slow("sgp", 3, "torch"),
    ],
)
def test_a_rank_that_exits_while_others_need_it_reports_an_error(name, num_ranks, backend, tmp_path):
    finished = run(tmp_path, num_ranks, UNEQUAL_STEPS.format(name=name), PUSHREDUCE_BACKEND=backend)
    assert finished.exit_code == 2, finished.output
    assert finished.error_lines == [
        f"error: rank {num_ranks - 1} ended without finish() after 17 steps: call finish() "
        "or consensus() on every rank"
    ]
    assert "Traceback" not in finished.output


EQUAL_STEPS = """
for name in ("allreduce", "sgp"):
    train(make(name), 5)
algorithm = make("lasgd", LASGDSettings(tau_max=100))
train(algorithm, 4)
if rank == 0:  # computes for long
    while not Path("has_waited").exists():
        time.sleep(0.01)
if rank == 1:  # waits for rank 0, not for the last one, which has said that it is at its end
    communicator.wait_until(lambda: bool(shutdown._exit_barrier._notified))
    Path("has_waited").touch()
train(algorithm, 1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["mpi", "torch"])
def test_ranks_with_equal_steps_exit_cleanly_however_late_one_is(backend, tmp_path):
    finished = run(tmp_path, 3, EQUAL_STEPS, PUSHREDUCE_BACKEND=backend)
    assert finished.exit_code == 0, finished.output
    assert "error" not in finished.output.lower()


SCRIPT = """
import time
import torch
import pushreduce
from pushreduce.communication.runtime.health import shutdown

shutdown._EXIT_PATIENCE_SECONDS = 0.5
pushreduce.init()
model = torch.nn.Linear(10, 1)
optimizer = pushreduce.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)

def train():
    for _ in range(5):
        model(torch.ones(10)).sum().backward()
        optimizer.step()

train()
"""
TIME_LIMITS = {"mpi": "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS", "torch": "PUSHREDUCE_TIME_LIMIT_SECONDS"}
MISTAKES = {
    "a call on one rank": (
        "if pushreduce.rank() == 0:\n    pushreduce.mean(1.0)\n",
        r"rank 1 has ended, but rank 0 waits for it in mean\(\) .* at script.py:\d+",
    ),
    "a last finish() that meets an earlier one": (
        "if pushreduce.rank() == 0:\n    optimizer.finish()\ntrain()\noptimizer.finish()\n",
        r"rank 0 waits in step\(\) at script.py:\d+ for a rank that has ended",
    ),
    "long work before a step": (
        "if pushreduce.rank() == 0:\n    time.sleep(100)\ntrain()\n",
        "rank 1 has waited more than 2 s .* raise {variable}",
    ),
    "long work between backward() and step()": (
        'optimizer = pushreduce.DistributedOptimizer(optimizer.wrapped, model, "allreduce")\n'
        "model(torch.ones(10)).sum().backward()\n"
        "if pushreduce.rank() == 0:\n    time.sleep(100)\noptimizer.step()\n",
        "rank 1 has waited more than 2 s .* raise {variable}",
    ),
    "long work before a call": (
        "if pushreduce.rank() == 0:\n    time.sleep(100)\npushreduce.barrier()\n",
        r"rank 1 has waited more than 2 s in barrier\(\) .* raise {variable}",
    ),
}


def run_script(tmp_path, body, num_ranks=2, **variables):
    (tmp_path / "script.py").write_text(SCRIPT + body)
    command = launched(num_ranks, python("script.py"))
    return run_command(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src"), **variables})


@pytest.mark.slow_except("a call on one rank-mpi")
@pytest.mark.parametrize("backend", ["mpi", "torch"])
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_script_that_leaves_a_rank_waiting_ends_with_one_line(mistake, backend, tmp_path):
    body, message = MISTAKES[mistake]
    message = message.format(variable=TIME_LIMITS[backend])
    limits = {"HOROVOD_STALL_CHECK_TIME_SECONDS": "1", TIME_LIMITS[backend]: "2"}
    variables = limits if mistake.startswith("long work") else {}
    finished = run_script(tmp_path, body, PUSHREDUCE_BACKEND=backend, **variables)
    assert finished.exit_code == 2, finished.output
    (line,) = finished.error_lines
    assert re.search(message, line), line
    assert "Traceback" not in finished.output


def test_a_traceback_is_shown_although_torch_wraps_the_exception_hook(tmp_path):
    finished = run_script(
        tmp_path, "assert torch.distributed.is_initialized()\nraise KeyError('a mistake')\n"
    )
    assert finished.exit_code == 1
    assert "KeyError: 'a mistake'" in finished.output


ALONE_AFTER_TRAINING = """
optimizer = pushreduce.DistributedOptimizer(optimizer.wrapped, model, "allreduce")
train()
optimizer.finish()
if pushreduce.rank() == 0:
    for _ in range(2):
        model.zero_grad()
        model(torch.ones(10)).sum().backward()
    print("gradient", model.bias.grad.item())
"""


@pytest.mark.slow
def test_one_rank_may_run_a_backward_pass_after_training(tmp_path):
    finished = run_script(tmp_path, ALONE_AFTER_TRAINING)
    assert finished.exit_code == 0, finished.output
    assert "gradient 1.0" in finished.output


SEVERAL = """
communicator.at_end(lambda: f"is rank {rank}")
if rank == 0:
    communicator.barrier()
"""


@pytest.mark.slow
def test_only_one_of_several_algorithms_reports_the_error(tmp_path):
    finished = run(tmp_path, 4, SEVERAL)
    assert finished.exit_code == 2, finished.output
    assert finished.error_lines == ["error: rank 1 is rank 1"]
