"""Helpers for the tests on emulated clusters. The cluster handle is shared with the experiments."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from warm_scripts import warm_launcher

from experiments.harness.checkout import PUSHREDUCE, ROOT, TRAIN
from experiments.harness.checkout import activated_environment as environment
from experiments.harness.emulated_cluster import EMULATE, TIMEOUT_SECONDS, Emulated, processes_in
from experiments.harness.jobs import python

__all__ = [
    "IMPATIENT_TRAIN",
    "ROOT",
    "TRAIN",
    "Emulated",
    "assert_oracle_agrees",
    "environment",
    "processes_in",
    "python",
    "status",
    "wait_until",
    "warm_launcher",
    "warm_training",
]

IMPATIENT_TRAIN = Path(__file__).with_name("impatient_train.py")


def warm_training(*options: str) -> list[str]:
    """Returns the command for a rank of src/train.py that starts warm, which saves the time to import torch."""
    return python(str(TRAIN), *options)


def assert_oracle_agrees(run_dir: Path) -> None:
    """Replays a traced run with `pushreduce replay`, which must reach the same parameters."""
    command = python(str(PUSHREDUCE), "replay", str(run_dir))
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    assert done.returncode == 0, done.stdout + done.stderr


def status(cluster: Emulated) -> str:
    """Returns the part of the output of `status` that describes this cluster."""
    done = subprocess.run([*EMULATE, "status"], capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    assert done.returncode == 0, done.stderr
    return next(part for part in done.stdout.split("\ncluster ") if cluster.name in part)


def wait_until(condition: Callable[[], bool], timeout_seconds: float = TIMEOUT_SECONDS) -> None:
    """Returns when `condition()` holds."""
    deadline = time.monotonic() + timeout_seconds
    while not condition():
        assert time.monotonic() < deadline, "the condition did not hold in time"
        time.sleep(0.005)
