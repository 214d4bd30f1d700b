#!/usr/bin/env python
"""Tests that a run of eight local ranks survives a long series of random faults under `pushreduce supervise`.

    python -m experiments.reliability.soak --minutes 10              repeat as often as you like
    python -m experiments.reliability.soak --minutes 10 --compare    the last time

Append the output to experiments/reliability/soak.log. Each fault comes up to ten seconds after a new checkpoint, and
the kinds of fault take turns. At the end SIGTERM stops the run, and the next call resumes it. `--compare` finishes the
run and compares it with a fault-free run of as many epochs. That run is simulated, so it has the same algorithm and
gradients but different timing.

Ranks mostly sleep instead of computing and start warm (harness/warm_start.py), so two cores are enough.
"""

from __future__ import annotations

import argparse
import json
import math
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil

from experiments.harness import timing
from experiments.harness.checkout import PUSHREDUCE, ROOT, TRAIN
from experiments.harness.jobs import environment
from experiments.harness.warm_start import warm_path
from experiments.reliability.jobs import ranks_of
from pushreduce.research.cluster.supervisor import checkpoints
from pushreduce.research.training.reporting.metrics import read_records

NUM_RANKS = 8
TRAINING = "--dataset digits --model mlp --checkpoint-every-epochs 5 --evaluate-every-epochs 20".split()
TRAINING += (
    "--min-steps None --max-lr-scaling None".split()
)  # Runs of different lengths must have one schedule.
EMULATED = "--emulated-step-seconds 0.2".split()
LONGEST_PAUSE_SECONDS = 10.0
GIVEN_UP_AFTER_SECONDS = 900.0  # Horovod itself ends a hanging job after 600 s.


class SupervisedRun:
    """A run under the supervisor, whose output goes to a file next to the run directory."""

    def __init__(self, run_dir: Path, *options: str) -> None:
        self.run_dir = run_dir
        self._log = run_dir.with_suffix(".log")
        train = ["python", str(TRAIN), "--run-dir", str(run_dir), *options]
        command = [sys.executable, str(PUSHREDUCE), "supervise", "--max-restarts", "1000", "--"]
        with self._log.open("ab") as log:
            self._num_read = log.tell()
            self.process = subprocess.Popen(
                [*command, "mpirun", "-np", str(NUM_RANKS), *train],
                stdout=log,
                stderr=log,
                env=environment({"PATH": warm_path(run_dir.parent / "bin")}),
            )

    def launcher(self) -> psutil.Process | None:
        return next(iter(psutil.Process(self.process.pid).children()), None)

    def wait_until(self, condition: Callable[[], object]) -> None:
        start = timing.now()
        while not condition():
            self.print_new_messages()
            if self.process.poll() is not None or timing.now() > start + GIVEN_UP_AFTER_SECONDS:
                sys.exit(f"error: the run ended or stalled: see {self._log}")
            time.sleep(0.1)

    def print_new_messages(self) -> None:
        """Prints the supervisor's messages since the previous call."""
        with self._log.open("rb") as log:
            log.seek(self._num_read)
            new = log.read()
            self._num_read = log.tell()
        for line in new.decode(errors="replace").splitlines():
            if line.startswith(("supervise:", "error:")):
                say(line)

    def end(self) -> int:
        code = self.process.wait(GIVEN_UP_AFTER_SECONDS)
        self.print_new_messages()
        return code


def kill_a_rank(run: SupervisedRun) -> str:
    rank, process = random.choice(list(ranks_of(run.run_dir.parent).items()))
    process.kill()
    return f"rank {rank} killed"


def stop_a_rank(run: SupervisedRun) -> str:
    rank, process = random.choice(list(ranks_of(run.run_dir.parent).items()))
    seconds = random.uniform(1, 20)
    process.suspend()
    time.sleep(seconds)
    process.resume()
    return f"rank {rank} stopped for {seconds:.1f} s"


def kill_the_launcher(run: SupervisedRun) -> str:
    launcher = run.launcher()
    assert launcher is not None
    launcher.kill()
    return "mpirun killed"


def kill_the_launchers_child(run: SupervisedRun) -> str:
    launcher = run.launcher()
    assert launcher is not None
    child = random.choice(launcher.children())  # MPICH's proxy, or a child of Open MPI's mpirun.
    name = child.name()
    child.kill()
    return f"{name} (a child of mpirun) killed"


def in_turn() -> Iterator[Callable[[SupervisedRun], str]]:
    """Yields all kinds of fault in a random order, again and again."""
    kinds = [kill_a_rank, stop_a_rank, kill_the_launcher, kill_the_launchers_child]
    while True:
        yield from random.sample(kinds, len(kinds))


def say(message: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {message}", flush=True)


def newest_step(run_dir: Path) -> int:
    return max((int(name.rsplit("-", 1)[1]) for name in checkpoints(run_dir)), default=0)


def steps(run_dir: Path, rank: int) -> list[int]:
    records = read_records(run_dir / f"metrics.rank{rank}.jsonl")
    return [record["step"] for record in records if record["kind"] == "step"]


def cause_faults(run: SupervisedRun, minutes: float) -> None:
    end = timing.now() + 60 * minutes
    for number, cause in enumerate(in_turn()):
        known, start = checkpoints(run.run_dir), timing.now()
        run.wait_until(lambda known=known: checkpoints(run.run_dir)[-1:] != known[-1:])
        say(f"new checkpoint of step {newest_step(run.run_dir)} after {timing.now() - start:.0f} s")
        time.sleep(random.uniform(0, LONGEST_PAUSE_SECONDS))
        if number and timing.now() > end:
            return
        launcher = run.launcher()
        what = cause(run)
        since = len(steps(run.run_dir, 0)) - newest_step(run.run_dir)
        say(f"{what}, {since} steps after the newest checkpoint")
        if cause is not stop_a_rank:
            run.wait_until(lambda launcher=launcher: run.launcher() not in (None, launcher))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--minutes", type=float, default=30.0, help="how long to inject faults (default: %(default)g)"
    )
    parser.add_argument(
        "--compare", action="store_true", help="finish the run and compare it with one without faults"
    )
    parser.add_argument(
        "--folder", type=Path, default=ROOT / "runs" / "soak", help="directory of the run to start or resume"
    )
    arguments = parser.parse_args()
    folder = arguments.folder.resolve()
    disturbed = folder / "run"
    has_begun = bool(checkpoints(disturbed))
    folder.mkdir(parents=True, exist_ok=True)

    run = SupervisedRun(
        disturbed, "--epochs", "1e6", *(["--resume"] if has_begun else [*TRAINING, *EMULATED])
    )
    try:
        cause_faults(run, arguments.minutes)
    finally:
        run.process.send_signal(signal.SIGTERM)
    say(f"SIGTERM: ended with code {run.end()}, newest checkpoint of step {newest_step(disturbed)}")
    newest = disturbed / "checkpoints" / checkpoints(disturbed)[-1]
    facts = json.loads((newest / "manifest.json").read_text())["facts"]
    for rank, num_saved in enumerate(facts["steps_by_rank"]):
        done = steps(disturbed, rank)
        assert done == list(range(1, len(done) + 1)), f"rank {rank} has missing or repeated steps"
        assert len(done) >= num_saved, f"the metrics of rank {rank} end early"
    say(f"no step is missing or repeated, of {len(done)} per rank")
    if arguments.compare:
        compare(disturbed, folder / "undisturbed")


def compare(disturbed: Path, undisturbed: Path) -> None:
    """Finishes the run, and compares it with a run without faults."""
    *_, last = read_records(disturbed / "metrics.rank0.jsonl")
    epochs = str(math.ceil(last["epoch"]) + 1)
    say(f"resumed to epoch {epochs}: code {SupervisedRun(disturbed, '--resume', '--epochs', epochs).end()}")
    say(f"top-1 {top1(disturbed):.2f} %")
    simulate = [sys.executable, str(PUSHREDUCE), "simulate", "--num-workers", str(NUM_RANKS), "--"]
    options = [*TRAINING, "--run-dir", str(undisturbed), "--epochs", epochs]
    subprocess.run([*simulate, *options], check=True, capture_output=True)
    say(f"as many epochs without faults: top-1 {top1(undisturbed):.2f} %")


def top1(run_dir: Path) -> float:
    return json.loads((run_dir / "summary.json").read_text())["top1_percent"]


if __name__ == "__main__":
    main()
