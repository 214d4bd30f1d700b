"""Jobs of `prepared_loop.py`, which stop after an epoch on two simulated hosts of equal speed.

`record_release.py` starts and resumes them with a release, and the tests resume them with this tree. A name such as
"forecast/own" gives the case and the state to resume from. All functions work in the current directory.
"""

from __future__ import annotations

import runpy
import shutil
from pathlib import Path
from typing import Any

import torch
from stopped_jobs import (
    SLOW_BITS_PER_SECOND,
    in_copy_of,
    in_folder,
    on_joining_hosts,
    result_of_script,
    slow_cluster,
)

import pushreduce

PROGRAM = Path(__file__).resolve().with_name("prepared_loop.py")
EXACT = [f"{case}/{way}" for case in ("allreduce", "forecast", "scaled") for way in ("own", "consensus")]
"""Their weights depend neither on the timing nor on the rounding of compressed messages."""
NAMES = [*EXACT, "forecast-4bit/own", "auto/own", "auto/consensus", "pace/own", "join/own"]
LINKS = {"auto-forecast": 1e4, "auto-rounded": 8e4}
"""The bits per second at which `auto` of b3ebb43 chose a forecast in 3 bits, and all-reduce SGD in 16 bits."""
NAMES += [f"{case}/{way}" for case in LINKS for way in ("own", "consensus")]


WITH_LOCAL_STEPS = ("scaled", "pace", "join")
"""The cases that `prepare` still serves."""
_PREPARE = "    loader, scheduler = optimizer.prepare(loader, scheduler, epochs=EPOCHS)\n"
_PASS = """\
        communicator.clock.sleep(SECONDS_PER_SAMPLE * len(rows))
        nn.functional.mse_loss(model(INPUTS[rows]), INPUTS[rows, :3].sin()).backward()
"""
_STEP = """\
    step = pushreduce.DividedStep(model, optimizer, communicator=communicator)

    def loss_of(rows):
        communicator.clock.sleep(SECONDS_PER_SAMPLE * len(rows))
        return nn.functional.mse_loss(model(INPUTS[rows]), INPUTS[rows, :3].sin())
"""


def upgraded(program: Path, case: str, *, keeps_wrapper: bool) -> Path:
    """Returns a copy of a stored program with the changelog's `DividedStep` in place of `prepare`."""
    changes = {
        _PASS: "        step.backward(rows, loss_of)\n",
        _PREPARE: _STEP,
        "used += rows.tolist()": "used += rows.tolist() if index == 0 else []",  # Each rank has whole batches.
    }
    if not keeps_wrapper:
        compression = "none" if case == "allreduce" else "auto"
        changes |= {
            "pushreduce.DistributedOptimizer(optimizer, model, communicator=communicator, **CASES[case])": "optimizer",
            "(model, optimizer, communicator": f'(model, optimizer, compression="{compression}", communicator',
            "    optimizer.finish()\n": "",
            "with optimizer.consensus():": "if True:",
            "optimizer.global_samples": "scheduler.last_epoch * BATCH_SIZE",
            "optimizer.close()": "step._synchroniser.close()",  # Simulated ranks have no exit that would do so.
        }
    text = program.read_text()
    for old, new in changes.items():
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    path = Path("upgraded.py")
    path.write_text(text)
    return path


def simulate(program: Path, case: str, way: str, *, keeps_wrapper: bool = True) -> None:
    # `record_release.py` may be running a release that has no such step yet.
    if case not in WITH_LOCAL_STEPS and hasattr(pushreduce, "DividedStep"):
        program = upgraded(program, case, keeps_wrapper=keeps_wrapper)
    run = runpy.run_path(str(program))["run"]
    if case == "join":
        on_joining_hosts(lambda communicator, index: run(case, way, index, communicator))
    else:
        cluster = slow_cluster(2, LINKS.get(case, SLOW_BITS_PER_SECOND))
        cluster.run(lambda communicator: run(case, way, communicator.rank, communicator))


def resume(program: Path, name: str, *, keeps_wrapper: bool = True) -> dict[str, Any]:
    """Resumes a job, and returns its weights, its progress and the uses of each sample."""
    simulate(program, *name.split("/"), keeps_wrapper=keeps_wrapper)
    return result_of_script("prepared")


def assert_same_result(name: str, result: dict[str, Any], expected: dict[str, Any]) -> None:
    assert result["samples"] == expected["samples"]
    assert result["uses"].tolist() == expected["uses"].tolist()
    if name in EXACT:
        torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=1e-5)


def start_and_resume(work: Path) -> dict[str, Any]:
    """Starts all jobs in the new folder `work`, resumes copies of them in every way, and returns the results."""
    work.mkdir()
    with in_folder(work):
        for case in dict.fromkeys(name.partition("/")[0] for name in NAMES):
            simulate(PROGRAM, case, "start")
        shutil.rmtree("results")
    results = {}
    for name in NAMES:
        with in_copy_of(work):
            results[name] = resume(PROGRAM, name)
    return results
