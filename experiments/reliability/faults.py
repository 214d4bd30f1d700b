"""The faults that provoke.py tries: what is done to a real run, and what is promised then."""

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
from jobs import (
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
from launch import TRAIN, Job, launched, python

from pushreduce.training.reporting.metrics import read_records

NUM_RANKS = 3
ENDLESS = """
    --model mlp --emulated-step-seconds 0.02 --epochs 100000 --checkpoint-every-epochs 1 --evaluate-every-epochs 4
    --run-dir run
""".split()
"""Ranks mostly sleep while they compute: then a try costs little but their start."""
LONGEST_PAUSE_SECONDS = 2.0
"""From the first checkpoint to the fault: about five epochs, each with a checkpoint."""
STOPPED_SECONDS, OUTAGE_SECONDS, GRACE_SECONDS = 20.0, 5.0, 30.0


def options_of(algorithm: str) -> list[str]:
    """Its name may have options behind it."""
    return ["--algorithm", *algorithm.split()]


def check_end(
    job: Job, folder: Path, lost: int, host: str, fault: Callable[[], object], limit_seconds: float
) -> float:
    """Has `fault` end a job, and holds its end against what is promised; seconds until the last rank was gone."""
    ranks = ranks_of(folder)
    maps = "".join(Path(f"/proc/{rank.pid}/maps").read_text() for rank in ranks.values())
    shared_memory = {Path(path) for path in re.findall(r"\s(/dev/shm/\S+)$", maps, re.MULTILINE)}
    start = time.monotonic()
    fault()
    _, left = psutil.wait_procs([*ranks.values()], timeout=3 * limit_seconds)
    seconds = time.monotonic() - start
    promise(not left, f"ranks are left after {3 * limit_seconds:g} s")
    promise(seconds <= limit_seconds, f"the last rank was gone after {seconds:.1f} s")
    finished = job.finish(limit_seconds)
    promise(finished.exit_code != 0, "the exit code is 0")
    told = [line for line in finished.output.splitlines() if " gone (" in line]
    promise(len(told) == 1, f"{len(told)} lines tell of the loss")
    promise(f"rank {lost} on {host} is gone" in told[0], f"instead of rank {lost}: {told[0]}")
    check_checkpoint(folder)
    while processes := [each for each in psutil.process_iter() if is_of_job(each, folder)]:
        promise(time.monotonic() - start < limit_seconds + 10, f"left behind: {processes}")
        time.sleep(0.1)
    litter = [path.name for path in shared_memory if path.exists()]
    promise(not litter, f"left in /dev/shm: {litter}")
    return seconds


@contextmanager
def in_flight(algorithm: str, folder: Path, program: Path = TRAIN) -> Iterator[Job]:
    """A run on this host, at a random moment after its first checkpoint."""
    command = launched(NUM_RANKS, python(str(program), *ENDLESS, *options_of(algorithm)))
    with started(command, folder) as job:
        job.wait_until(lambda: newest_checkpoint(folder) is not None, START_SECONDS)
        time.sleep(random.uniform(0, LONGEST_PAUSE_SECONDS))
        yield job


def killed(algorithm: str, folder: Path) -> float:
    """SIGKILL to a random rank at a random moment."""
    with in_flight(algorithm, folder) as job:
        lost = random.randrange(NUM_RANKS)
        return check_end(job, folder, lost, socket.gethostname(), ranks_of(folder)[lost].kill, 10)


def stopped(algorithm: str, folder: Path) -> None:
    """SIGSTOP to a random rank for 20 s: the run goes on and names it once, and the oracle finds nothing lost."""
    with in_flight(f"{algorithm} --trace --dtype float64", folder) as job:
        ranks, slow = ranks_of(folder), random.randrange(NUM_RANKS)
        ranks[slow].suspend()
        time.sleep(STOPPED_SECONDS)
        promise(all(each.is_running() for each in ranks.values()), "a rank has ended")
        ranks[slow].resume()
        before = newest_checkpoint(folder)
        job.wait_until(lambda: newest_checkpoint(folder) != before, START_SECONDS)
        time.sleep(LONGEST_PAUSE_SECONDS)  # the next evaluation
        ranks[slow].send_signal(signal.SIGTERM)
        finished = job.finish()
    promise(finished.exit_code == 128 + signal.SIGTERM, f"exit code {finished.exit_code}")
    warnings = re.findall(r"warning: (rank \d+) on .* works", finished.output)
    promise(warnings == [f"rank {slow}"], f"rank {slow} was slow, and named: {warnings}")
    check_replay(folder)


def cut(algorithm: str, folder: Path) -> float:
    """A host's link is cut for good."""
    with on_two_hosts([*ENDLESS, *options_of(algorithm)], folder) as (cluster, job):
        for_good = ["change", "--outage-seconds", "1000", "--host", "1"]  # ends with the cluster
        return check_end(job, folder, 1, "node1", lambda: cluster.start(*for_good), 30)


def deleted(algorithm: str, folder: Path) -> float:
    """A host is no more, as after a loss of power: neither its link nor its processes nor its network namespace."""
    with on_two_hosts([*ENDLESS, *options_of(algorithm)], folder) as (cluster, job):
        host = cluster.namespaces()[1].name
        script = f"ip -n {host} link del eth0; kill -9 $(ip netns pids {host}); ip netns del {host}"
        return check_end(
            job, folder, 1, "node1", lambda: subprocess.run(["sh", "-c", script], check=True), 30
        )


def outage(algorithm: str, folder: Path) -> None:
    """A link is down for 5 s, then has a tenth of its rate: the run ends well, and the oracle finds nothing lost."""
    options = "--epochs 2 --checkpoint-every-epochs 0.7 --evaluate-every-epochs 2 --run-dir run --trace --dtype float64"
    emulated = "--model mlp --emulated-step-seconds 0.3"  # two epochs are 46 steps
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
    """One rank is asked to stop, as by a person or a batch system: all save where they are, and end."""
    number = random.choice([signal.SIGTERM, signal.SIGINT, signal.SIGUSR1])
    with in_flight(algorithm, folder) as job:
        random.choice(list(ranks_of(folder).values())).send_signal(number)
        start, finished = time.monotonic(), job.finish()
        seconds = time.monotonic() - start
    promise(finished.exit_code == 128 + number, f"exit code {finished.exit_code} after {number.name}")
    promise(seconds <= GRACE_SECONDS, f"it ended after {seconds:.1f} s")
    *_, last = read_records(folder / "run" / "metrics.rank0.jsonl")
    promise(str(newest_checkpoint(folder)).endswith(f"-step-{last['step']}"), "the last step is not saved")
    check_checkpoint(folder)
    return seconds


def check_told(job: Job, reason: str) -> None:
    """The job ends for something that its user can put right."""
    finished = job.finish()
    promise(finished.exit_code == 2, f"exit code {finished.exit_code}")
    promise("Traceback" not in finished.output, "a traceback")
    told = finished.error_lines
    promise(told and all(reason in line for line in told), f"instead of {reason!r}: {told}")


def poisoned(algorithm: str, folder: Path) -> None:
    """One rank's gradients turn into NaN: all end, the rank is named, and the newest checkpoint has none."""
    with in_flight(algorithm, folder, FOLDER / "poisoned_rank.py") as job:
        rank, process = random.choice(list(ranks_of(folder).items()))
        (folder / f"poison.{process.pid}").touch()
        check_told(job, f"not finite on rank {rank}")
    check_checkpoint(folder)


@contextmanager
def mounted(where: Path, *what: str) -> Iterator[None]:
    subprocess.run(["mount", *what, str(where)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", str(where)], check=True)


def full(algorithm: str, folder: Path) -> None:
    """The run's file system has no room any more."""
    (run := folder / "run").mkdir()
    with mounted(run, "-t", "tmpfs", "-o", "size=32m", "tmpfs"), in_flight(algorithm, folder) as job:
        # Without end, since an old checkpoint that goes makes room.
        fill = ["sh", "-c", "while :; do cat /dev/zero >> filler; sleep 0.05; done"]
        with subprocess.Popen(fill, cwd=run, stderr=subprocess.DEVNULL) as filler:
            try:
                check_told(job, "No space left on device")
            finally:
                filler.kill()
        check_checkpoint(folder)


def read_only(algorithm: str, folder: Path) -> None:
    """No file can be made in the run's directory any more."""
    run = folder / "run"
    with in_flight(algorithm, folder) as job, mounted(run, "--bind", "-o", "ro", str(run)):
        check_told(job, "Read-only file system")
    check_checkpoint(folder)


def tolerated(algorithm: str, folder: Path) -> None:
    """The same for a while, with `--disk-failure warn`: the run says so, goes on, and saves again."""
    run = folder / "run"
    with in_flight(f"{algorithm} --disk-failure warn", folder) as job:
        with mounted(run, "--bind", "-o", "ro", str(run)):
            job.wait_until(lambda: "training goes on, but" in job.output)
            before = newest_checkpoint(folder)
        job.wait_until(lambda: newest_checkpoint(folder) != before)
        ranks_of(folder)[0].terminate()
        finished = job.finish()
    promise(finished.exit_code == 128 + signal.SIGTERM, f"exit code {finished.exit_code}")
    check_checkpoint(folder)


def vanished(algorithm: str, folder: Path) -> None:
    """The run's directory is moved away: no half of a run is begun in its place."""
    (elsewhere := folder / "elsewhere").mkdir()
    with in_flight(algorithm, folder) as job:
        (folder / "run").rename(elsewhere / "run")
        check_told(job, "No such file or directory")
    promise(not (folder / "run").exists(), "the directory was made anew")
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
"""Each runs one try in an empty folder, and returns the seconds until the last rank was gone, where all are to go."""
