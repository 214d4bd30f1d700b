"""The faults that provoke.py injects into real runs, each with a check of the behaviour that is promised."""

from __future__ import annotations

import random
import re
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from experiments.harness import timing
from experiments.harness.checkout import TRAIN
from experiments.harness.jobs import Job, launched, python
from experiments.reliability.jobs import (
    FOLDER,
    START_SECONDS,
    check_checkpoint,
    check_replay,
    is_of_job,
    newest_checkpoint,
    on_two_hosts,
    promise,
    ranks_of,
    started,
)
from pushreduce.research.training.reporting.metrics import read_records

NUM_RANKS = 3
ENDLESS = """
    --model mlp --emulated-step-seconds 0.02 --epochs 100000 --checkpoint-every-epochs 1 --evaluate-every-epochs 4
    --run-dir run
""".split()
"""Ranks mostly sleep instead of computing, so a trial costs little more than its start-up."""
LONGEST_PAUSE_SECONDS = 2.0
"""The longest time from the first checkpoint to the fault: about five epochs, each with a checkpoint."""
STOPPED_SECONDS, OUTAGE_SECONDS, GRACE_SECONDS = 20.0, 5.0, 30.0


def options_of(algorithm: str) -> list[str]:
    """Returns the flags for an algorithm's name, which may be followed by options."""
    return ["--algorithm", *algorithm.split()]


def check_end(
    job: Job, folder: Path, lost: int, host: str, fault: Callable[[], object], limit_seconds: float
) -> float:
    """Ends a job with `fault` and checks how it ends. Returns the seconds until the last rank has exited."""
    ranks = ranks_of(folder)
    maps = "".join(Path(f"/proc/{rank.pid}/maps").read_text() for rank in ranks.values())
    shared_memory = {Path(path) for path in re.findall(r"\s(/dev/shm/\S+)$", maps, re.MULTILINE)}
    start = timing.now()
    fault()
    _, left = psutil.wait_procs([*ranks.values()], timeout=3 * limit_seconds)
    seconds = timing.now() - start
    promise(not left, f"ranks are still running after {3 * limit_seconds:g} s")
    promise(seconds <= limit_seconds, f"the last rank exited only after {seconds:.1f} s")
    finished = job.finish(limit_seconds)
    promise(finished.exit_code != 0, "the exit code is 0")
    reports = [line for line in finished.output.splitlines() if " gone (" in line]
    promise(len(reports) == 1, f"{len(reports)} lines report the lost rank")
    promise(
        f"rank {lost} on {host} is gone" in reports[0],
        f"rank {lost} was lost, but the report is: {reports[0]}",
    )
    check_checkpoint(folder)
    while processes := [each for each in psutil.process_iter() if is_of_job(each, folder)]:
        promise(timing.now() - start < limit_seconds + 10, f"processes are left behind: {processes}")
        time.sleep(0.1)
    leftovers = [path.name for path in shared_memory if path.exists()]
    promise(not leftovers, f"files are left in /dev/shm: {leftovers}")
    return seconds


@contextmanager
def running(algorithm: str, folder: Path, program: Path = TRAIN) -> Iterator[Job]:
    """Starts a run on this host, and yields it at a random moment after its first checkpoint."""
    command = launched(NUM_RANKS, python(str(program), *ENDLESS, *options_of(algorithm)))
    with started(command, folder) as job:
        job.wait_until(lambda: newest_checkpoint(folder) is not None, START_SECONDS)
        time.sleep(random.uniform(0, LONGEST_PAUSE_SECONDS))
        yield job


def killed(algorithm: str, folder: Path) -> float:
    """Sends SIGKILL to a random rank at a random moment."""
    with running(algorithm, folder) as job:
        lost = random.randrange(NUM_RANKS)
        return check_end(job, folder, lost, socket.gethostname(), ranks_of(folder)[lost].kill, 10)


def stopped(algorithm: str, folder: Path) -> None:
    """Stops a random rank for 20 s. The run must continue, name that rank once, and match the oracle."""
    with running(f"{algorithm} --trace --dtype float64", folder) as job:
        ranks, slow = ranks_of(folder), random.randrange(NUM_RANKS)
        ranks[slow].suspend()
        time.sleep(STOPPED_SECONDS)
        promise(all(each.is_running() for each in ranks.values()), "a rank has ended")
        ranks[slow].resume()
        before = newest_checkpoint(folder)
        job.wait_until(lambda: newest_checkpoint(folder) != before, START_SECONDS)
        time.sleep(LONGEST_PAUSE_SECONDS)  # Wait for the next evaluation.
        ranks[slow].send_signal(signal.SIGTERM)
        finished = job.finish()
    promise(finished.exit_code == 128 + signal.SIGTERM, f"exit code {finished.exit_code}")
    warnings = re.findall(r"warning: (rank \d+) on .* ms per step", finished.output)
    promise(warnings == [f"rank {slow}"], f"rank {slow} was slow, but the warnings name {warnings}")
    check_replay(folder)


def cut(algorithm: str, folder: Path) -> float:
    """Cuts a host's link permanently."""
    with on_two_hosts([*ENDLESS, *options_of(algorithm)], folder) as (cluster, job):
        long_outage = ["change", "--outage-seconds", "1000", "--host", "1"]  # This ends with the cluster.
        return check_end(job, folder, 1, "node1", lambda: cluster.start(*long_outage), 30)


def deleted(algorithm: str, folder: Path) -> float:
    """Removes a host's link, processes and network namespace, as after a power failure."""
    with on_two_hosts([*ENDLESS, *options_of(algorithm)], folder) as (cluster, job):
        host = cluster.namespaces()[1].name
        script = f"ip -n {host} link del eth0; kill -9 $(ip netns pids {host}); ip netns del {host}"
        return check_end(
            job, folder, 1, "node1", lambda: subprocess.run(["sh", "-c", script], check=True), 30
        )


def outage(algorithm: str, folder: Path) -> None:
    """Takes a link down for 5 s, then cuts its bandwidth to a tenth. The run must finish and match the oracle."""
    options = "--epochs 2 --checkpoint-every-epochs 0.7 --evaluate-every-epochs 2 --run-dir run --trace --dtype float64"
    emulated = "--model mlp --emulated-step-seconds 0.3"  # Two epochs are 46 steps.
    with on_two_hosts([*options.split(), *emulated.split(), *options_of(algorithm)], folder) as (
        cluster,
        job,
    ):
        done = cluster.call("change", "--outage-seconds", f"{OUTAGE_SECONDS:g}", "--host", "1")
        promise(done.returncode == 0, done.stderr)
        done = cluster.call("change", "--rate", "10mbit", "--host", "1")
        promise(done.returncode == 0, done.stderr)
        finished = job.finish()
    promise(finished.exit_code == 0, f"exit code {finished.exit_code}")
    steps = [each for rank in range(2) for each in read_records(folder / "run" / f"metrics.rank{rank}.jsonl")]
    blocked = max(each["blocked_seconds"] for each in steps if each["kind"] == "step")
    promise(blocked > OUTAGE_SECONDS / 2, f"no step was blocked for more than {blocked:.1f} s")
    check_replay(folder)


def signalled(algorithm: str, folder: Path) -> float:
    """Signals one rank to stop, as a user or a batch system would. All ranks must save a checkpoint and exit."""
    number = random.choice([signal.SIGTERM, signal.SIGINT, signal.SIGUSR1])
    with running(algorithm, folder) as job:
        random.choice(list(ranks_of(folder).values())).send_signal(number)
        start, finished = timing.now(), job.finish()
        seconds = timing.now() - start
    promise(finished.exit_code == 128 + number, f"exit code {finished.exit_code} after {number.name}")
    promise(seconds <= GRACE_SECONDS, f"the job ended only after {seconds:.1f} s")
    *_, last = read_records(folder / "run" / "metrics.rank0.jsonl")
    promise(str(newest_checkpoint(folder)).endswith(f"-step-{last['step']}"), "the last step is not saved")
    check_checkpoint(folder)
    return seconds


def check_error(job: Job, reason: str) -> None:
    """Checks that the job exits with code 2 and a one-line error that contains `reason`."""
    finished = job.finish()
    promise(finished.exit_code == 2, f"exit code {finished.exit_code}")
    promise("Traceback" not in finished.output, "the output has a traceback")
    reports = finished.error_lines
    promise(
        reports and all(reason in line for line in reports),
        f"expected the error {reason!r}, but got {reports}",
    )


def poisoned(algorithm: str, folder: Path) -> None:
    """Makes one rank's gradients NaN. All ranks must exit and name it, and the newest checkpoint must be finite."""
    with running(algorithm, folder, FOLDER / "poisoned_rank.py") as job:
        rank, process = random.choice(list(ranks_of(folder).items()))
        (folder / f"poison.{process.pid}").touch()
        check_error(job, f"not finite on rank {rank}")
    check_checkpoint(folder)


@contextmanager
def mounted(where: Path, *what: str) -> Iterator[None]:
    subprocess.run(["mount", *what, str(where)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(where)], check=True)


def full(algorithm: str, folder: Path) -> None:
    """Fills the run's file system."""
    (run := folder / "run").mkdir()
    with mounted(run, "-t", "tmpfs", "-o", "size=32m", "tmpfs"), running(algorithm, folder) as job:
        # Keep filling, because deleting an old checkpoint frees space.
        fill = ["sh", "-c", "while :; do cat /dev/zero >> filler; sleep 0.05; done"]
        with subprocess.Popen(fill, cwd=run, stderr=subprocess.DEVNULL) as filler:
            try:
                check_error(job, "No space left on device")
            finally:
                filler.kill()
        check_checkpoint(folder)


def read_only(algorithm: str, folder: Path) -> None:
    """Makes the run directory read-only."""
    run = folder / "run"
    with running(algorithm, folder) as job, mounted(run, "--bind", "-o", "ro", str(run)):
        check_error(job, "Read-only file system")
    check_checkpoint(folder)


def tolerated(algorithm: str, folder: Path) -> None:
    """Makes the run directory read-only for a while. With `--disk-failure warn`, the run must warn and save again."""
    run = folder / "run"
    with running(f"{algorithm} --disk-failure warn", folder) as job:
        with mounted(run, "--bind", "-o", "ro", str(run)):
            job.wait_until(lambda: "training continues, but" in job.output)
            before = newest_checkpoint(folder)
        job.wait_until(lambda: newest_checkpoint(folder) != before)
        ranks_of(folder)[0].terminate()
        finished = job.finish()
    promise(finished.exit_code == 128 + signal.SIGTERM, f"exit code {finished.exit_code}")
    check_checkpoint(folder)


def vanished(algorithm: str, folder: Path) -> None:
    """Moves the run directory away. The job must not create a partial run in its place."""
    (elsewhere := folder / "elsewhere").mkdir()
    with running(algorithm, folder) as job:
        (folder / "run").rename(elsewhere / "run")
        check_error(job, "No such file or directory")
    promise(not (folder / "run").exists(), "the directory was created again")
    check_checkpoint(elsewhere)


FAULTS: dict[str, Callable[[str, Path], float | None]] = {
    "killed": killed,
    "cut": cut,
    "deleted": deleted,
    "outage": outage,
    "stopped": stopped,
    "signalled": signalled,
    "poisoned": poisoned,
    "full": full,
    "read-only": read_only,
    "tolerated": tolerated,
    "vanished": vanished,
}
"""Each function runs one trial in an empty directory. If the job must end, it returns the seconds that this took."""
