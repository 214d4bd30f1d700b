"""`pushreduce supervise` with fake launchers and ssh: which jobs it restarts, and on which hosts."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from test_launch import VERSIONS, program

from experiments.harness.checkout import PUSHREDUCE
from pushreduce.research.cluster import supervisor
from pushreduce.research.cluster.supervisor import JobCommand
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.command_line import parse

ROOT = Path(__file__).parents[3]
# The fake job records its arguments, and then runs `then`, which may save a checkpoint. $n counts the jobs.
JOB = """[ "$1" != --version ] || {{ echo "{version}"; exit; }}
for file; do case $file in */supervise-*/hosts) cat "$file" | tr '\\n' '|'; esac; done >>hosts_read
printf '%s\\n' "$*" >>jobs
n=$(wc -l <jobs)
save() {{ mkdir -p "run/checkpoints/000$n-step-$n"; touch run/settings.yaml; }}
{then}
"""
RESUME = "train.py --run-dir run --resume --no-trace"


@pytest.fixture
def started(tmp_path: Path):  # type: ignore[no-untyped-def]
    """Starts the supervisor with launchers that run `then`, and an ssh that reaches the hosts in the file `up`."""

    def start(command: str, then: str, *, mpi: str = "mpich", max_restarts: int = 5):  # type: ignore[no-untyped-def]
        for name in ("mpirun", "horovodrun"):
            program(tmp_path, name, JOB.format(version=VERSIONS[mpi], then=then))
        ssh = '[ "$1" = -G ] && { echo proxyjump a; exit; }; grep -q " $5 " up || exit 255'
        program(tmp_path, "ssh", ssh + '; case $6 in "ls "*) cat listing; esac')
        return subprocess.Popen(
            [
                "env",
                "--default-signal",  # Under nohup or in the background, some signals are ignored.
                sys.executable,
                PUSHREDUCE,
                "supervise",
                "--max-restarts",
                str(max_restarts),
                "--",
                *command.split(),
            ],
            cwd=tmp_path,
            env={**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT / "src")},
            stderr=subprocess.PIPE,
            text=True,
        )

    return start


def jobs(directory: Path) -> list[str]:
    return (directory / "jobs").read_text().splitlines()


@pytest.mark.parametrize(
    ("launcher", "with_all", "without_b"),
    [
        ("mpirun -np 4 -hosts a:2,b:2,c:1", "-np 4 -hosts a:2,b:2,c:1", "-np 3 -hosts a:2,c:1"),
        ("horovodrun -np 3 --hosts=a:2,b:2,c:1", "-np 3 --hosts a:2,b:2,c:1", "-np 3 --hosts a:2,c:1"),
        ("mpirun -n 6 -H a,b,c", "-n 6 -H a,b,c", "-n 4 -H a,c"),
        ("mpirun -machinefile FILE", "-machinefile FILE", "-machinefile NEW"),
    ],
)
def test_it_resumes_on_the_hosts_that_answer(started, tmp_path, launcher, with_all, without_b) -> None:  # type: ignore[no-untyped-def]
    """Host b is lost during the first job, and is back by the end of the second."""
    (tmp_path / "FILE").write_text("# all\na:2\nb:2  # far\nc:1\n")
    (tmp_path / "up").write_text(" a c ")
    then = 'save; [ $n = 1 ] || echo " a b c " >up; [ $n = 3 ] || exit 9'
    process = started(f"{launcher} python train.py --run-dir run --epochs 3", then)
    _, errors = process.communicate(timeout=60)
    assert process.returncode == 0, errors
    first, second, third = jobs(tmp_path)
    assert first.endswith("python train.py --run-dir run --epochs 3")
    if "NEW" in without_b:
        assert (tmp_path / "hosts_read").read_text() == "a:2|c:1|"
        second = " ".join("NEW" if "/supervise-" in word else word for word in second.split())
    assert second == f"{without_b} python {RESUME}"
    assert third == f"{with_all} python {RESUME}"
    assert "left out: host b (line " in errors
    assert "restart 1 of 5; newest checkpoint: 0001-step-1" in errors
    assert ("from the consensus model" in errors) == (with_all[:5] != without_b[:5] or "FILE" in launcher)


@pytest.mark.parametrize(
    ("then", "max_restarts", "code", "num_jobs", "reason"),
    [
        ("save; exit 2", 5, 2, 1, ""),
        ("[ $n != 2 ] || save; exit 9", 5, 9, 3, "no new checkpoint"),
        ("save; exit 9", 3, 9, 4, "--max-restarts 3"),
    ],
    ids=["a-mistake", "no-progress", "too-many"],
)
def test_when_it_stops(started, tmp_path, then, max_restarts, code, num_jobs, reason) -> None:  # type: ignore[no-untyped-def]
    process = started("mpirun -np 2 python train.py --run-dir run", then, max_restarts=max_restarts)
    _, errors = process.communicate(timeout=60)
    assert (process.returncode, len(jobs(tmp_path))) == (code, num_jobs), errors
    assert reason in errors


@pytest.mark.parametrize(
    "train", ["pushreduce train", "/env/bin/pushreduce train", "python -m pushreduce train"]
)
def test_the_installed_command_is_resumed(started, tmp_path, train) -> None:  # type: ignore[no-untyped-def]
    process = started(f"mpirun -np 2 {train} --run-dir run --model my.py", "save; [ $n = 2 ] || exit 9")
    _, errors = process.communicate(timeout=60)
    assert process.returncode == 0, errors
    assert jobs(tmp_path)[1] == f"-np 2 {train} --run-dir run --resume --no-trace --model my.py"


def test_a_run_that_has_not_started_is_started_again(started, tmp_path) -> None:  # type: ignore[no-untyped-def]
    process = started("mpirun -np 2 python train.py --run-dir run --trace", "[ $n = 2 ] || exit 9")
    _, errors = process.communicate(timeout=60)
    assert process.returncode == 0, errors
    first = "-np 2 python train.py --run-dir run --trace"
    assert jobs(tmp_path) == [first, f"{first} --auto-resume"]


def test_progress_is_seen_on_the_disks_of_other_hosts(started, tmp_path) -> None:  # type: ignore[no-untyped-def]
    """The supervisor runs on a login node, which never gets a copy of the run."""
    (tmp_path / "up").write_text(" a ")
    then = '[ $n = 4 ] || echo "000$n-step-$n" >>listing; exit 9'
    process = started("mpirun -np 1 -hosts a python train.py --run-dir run", then)
    _, errors = process.communicate(timeout=60)
    assert (process.returncode, len(jobs(tmp_path))) == (9, 4), errors
    assert "restart 3 of 5; newest checkpoint: 0003-step-3" in errors
    assert "no new checkpoint" in errors


@pytest.mark.parametrize(
    ("mpi", "sent", "expected"),
    [
        ("mpich", "TERM", "TERM"),
        ("mpich", "HUP", "USR1"),
        ("openmpi", "TERM", "USR1"),
        ("openmpi", "INT", "USR1"),
    ],
)
def test_a_signal_is_forwarded_and_prevents_a_restart(started, tmp_path, mpi, sent, expected) -> None:  # type: ignore[no-untyped-def]
    then = f"trap 'save; exit 77' {expected}; save; while :; do sleep 0.05; done"
    process = started("mpirun -np 2 python train.py --run-dir run", then, mpi=mpi)
    deadline = time.monotonic() + 60
    while not (tmp_path / "run/settings.yaml").exists():
        assert time.monotonic() < deadline
        time.sleep(0.02)
    process.send_signal(signal.Signals[f"SIG{sent}"])
    _, errors = process.communicate(timeout=60)
    assert (process.returncode, len(jobs(tmp_path))) == (77, 1), errors


def test_orphaned_processes_are_killed_before_a_restart(started, tmp_path) -> None:  # type: ignore[no-untyped-def]
    then = "[ $n = 1 ] && { sleep 100 & echo $! >left; exit 9; }; ! grep -q sleep /proc/$(cat left)/cmdline"
    process = started("mpirun -np 2 python train.py --run-dir run", then)
    _, errors = process.communicate(timeout=60)
    assert process.returncode == 0, errors


@pytest.mark.parametrize(
    ("command", "wrong"),
    [
        ("mpirun -np 2 true", "no program to start"),
        ("mpirun -np 2 python train.py", "train.py needs --run-dir"),
        ("mpirun -np two python train.py --run-dir run", "'two' is not a number"),
        ("mpirun -machinefile none python train.py --run-dir run", "cannot read the hostfile none"),
    ],
)
def test_mistakes_are_one_line(started, command, wrong) -> None:  # type: ignore[no-untyped-def]
    process = started(command, "exit 9")
    _, errors = process.communicate(timeout=60)
    assert process.returncode == 2
    assert errors.startswith("error: ")
    assert wrong in errors
    assert errors.count("\n") == 1


@pytest.mark.parametrize("backend", ["auto", "torch"])
def test_a_restart_keeps_the_backend(tmp_path: Path, backend: str) -> None:
    options = ["--run-dir", str(tmp_path), "--backend", backend]
    RunDirectory(tmp_path).save_settings(parse(options))
    again = JobCommand(["mpirun", "train.py", *options]).again([], tmp_path / "left")
    assert parse(again[2:]).training.backend == backend


def test_a_restart_keeps_the_slots_of_repeated_lines_and_ranges(tmp_path: Path) -> None:
    (tmp_path / "hosts").write_text("a\nb\na\nann@n[1-3]:2\n", encoding="utf-16")
    command = JobCommand(
        f"pushreduce launch --hostfile {tmp_path}/hosts train.py --run-dir {tmp_path}".split()
    )
    command.again([host for host in command.hosts if host.name not in ("b", "n2")], tmp_path / "left")
    assert (tmp_path / "left").read_text() == "a\na\nann@n1:2\nann@n3:2\n"


def test_it_gives_up_on_a_process_that_cannot_be_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    said, looks = [], iter([[SimpleNamespace(pid=7, kill=lambda: None)]] * 5)
    monkeypatch.setattr(supervisor.psutil, "process_iter", lambda: next(looks, []))
    monkeypatch.setattr(supervisor, "_is_of_job", lambda process: True)
    monkeypatch.setattr(supervisor, "_SECONDS_TO_END", 0.0)
    monkeypatch.setattr(supervisor, "say", said.append)
    supervisor.end_what_is_left()
    (line,) = said
    assert "processes 7 were killed but have not exited" in line
