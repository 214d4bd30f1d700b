"""Tests what scripts/slurm.sbatch starts and when it requeues, with stand-ins for Slurm and the launcher.

experiments/reliability/slurm.py tests it with Slurm itself.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from test_launch import program

ROOT = Path(__file__).parents[3]
SIGNAL = "kill -USR1 $PPID; exec sleep 60"  # Slurm signals the script, which must forward the signal.
RUNNING = "JobId=7 JobState=RUNNING PreemptEligibleTime=2026-12-24T19:14:13 PreemptTime=None Partition=spare"
PREEMPTED = RUNNING.replace("None", "2026-12-24T19:14:17")
CANCELLED = PREEMPTED.replace("RUNNING", "COMPLETING")


@pytest.fixture
def start(tmp_path: Path):  # type: ignore[no-untyped-def]
    """Runs the batch script and returns its exit code. The launcher records its arguments and then runs `then`."""

    def run(
        *options: str, then: str = "exit 0", job: str = RUNNING, restarts: int = 0, **variables: str | None
    ) -> int:
        (tmp_path / ".venv/bin").mkdir(parents=True, exist_ok=True)
        (tmp_path / ".venv/bin/activate").touch()
        program(
            tmp_path,
            "pushreduce",
            f'[ "$1" = launch ] && cat "$3" >hosts; shift 5; echo "$@" >command; {then}',
        )
        answers = f'"show hostnames"*) echo "$3" | tr , "\\n";; *"show job 7") echo "{job}";; *) echo "$*" >queued;;'
        program(tmp_path, "scontrol", f'case "$*" in {answers} esac')
        environment = {
            **os.environ,
            "PATH": f"{tmp_path}:{os.environ['PATH']}",
            "SLURM_SUBMIT_DIR": str(tmp_path),
            "SLURM_JOB_ID": "7",
            "SLURM_JOB_NODELIST": "a,b",
            "SLURM_NTASKS_PER_NODE": "4",
            "SLURM_RESTART_COUNT": str(restarts),
            **variables,
        }
        environment = {name: value for name, value in environment.items() if value is not None}
        script = ["env", "--default-signal", "bash", str(ROOT / "scripts/slurm.sbatch")]
        return subprocess.run([*script, *options], env=environment, timeout=60).returncode

    return run


@pytest.mark.parametrize(
    ("options", "first", "run_dir", "later"),
    [
        ("--seed 1", "--seed 1 --run-dir runs/slurm-7", "runs/slurm-7", None),
        ("--run-dir a --seed 1", "--run-dir a --seed 1", "a", None),
        ("--trace --run-dir=a", "--trace --run-dir=a", "a", None),
        (
            "--run-dir a --model my.py --dataset=my.py --algorithm sgp --backend mpi",
            "--run-dir a --model my.py --dataset=my.py --algorithm sgp --backend mpi",
            "a",
            "--run-dir a --resume --no-trace --model=my.py --dataset=my.py --backend=mpi",
        ),
        (
            "--run-dir a --resume --epochs 9",
            "--run-dir a --resume --epochs 9",
            "a",
            "--run-dir a --resume --epochs 9",
        ),
    ],
)
def test_a_restarted_job_resumes_its_run(  # type: ignore[no-untyped-def]
    start, tmp_path: Path, options: str, first: str, run_dir: str, later: str | None
) -> None:
    assert start(*options.split()) == 0
    assert (tmp_path / "hosts").read_text() == "a slots=4\nb slots=4\n"
    assert (tmp_path / "command").read_text() == first + "\n"
    start(*options.split(), restarts=1)
    assert (tmp_path / "command").read_text() == first + "\n", "there is no run to resume yet"
    (tmp_path / run_dir).mkdir(parents=True)
    (tmp_path / run_dir / "settings.yaml").touch()
    start(*options.split(), restarts=1)
    later = later or f"--run-dir {run_dir} --resume --no-trace"
    assert (tmp_path / "command").read_text() == later + "\n"


@pytest.mark.parametrize(
    ("then", "job", "code", "is_queued"),
    [
        (SIGNAL, RUNNING, 143, True),  # The time limit is near.
        (SIGNAL, PREEMPTED, 143, True),
        ("exit 0", PREEMPTED, 0, True),  # Open MPI exits with 0 if its daemons were signalled.
        (SIGNAL, CANCELLED, 143, False),
        ("exit 0", RUNNING, 0, False),
        ("exit 2", RUNNING, 2, False),  # Bad input would fail again.
    ],
)
def test_only_a_preempted_or_timed_out_job_is_requeued(  # type: ignore[no-untyped-def]
    start, tmp_path: Path, then: str, job: str, code: int, is_queued: bool
) -> None:
    assert start(then=then, job=job) == code
    queued = tmp_path / "queued"
    assert (queued.read_text() if queued.exists() else None) == ("requeue 7\n" if is_queued else None)


def test_mpirun_does_not_inherit_the_cpus_of_one_rank(start, monkeypatch):
    monkeypatch.setenv("SLURM_CPUS_PER_TASK", "2")
    monkeypatch.setenv("SLURM_TRES_PER_TASK", "cpu=2")
    assert start(then='test -z "$SLURM_CPUS_PER_TASK$SLURM_TRES_PER_TASK"') == 0


@pytest.mark.parametrize(
    ("tasks", "slots"), [("1(x3)", (1, 1, 1)), ("16(x2),3", (16, 16, 3)), ("4,2(x2)", (4, 2, 2))]
)
def test_without_ntasks_per_node_each_host_gets_the_tasks_that_slurm_gave_it(start, tmp_path, tasks, slots):
    unset = dict.fromkeys(["SLURM_NTASKS_PER_NODE", "SLURM_RESTART_COUNT"])
    assert start(SLURM_JOB_NODELIST="a,b,c", SLURM_TASKS_PER_NODE=tasks, **unset) == 0
    assert (tmp_path / "hosts").read_text() == "a slots={}\nb slots={}\nc slots={}\n".format(*slots)


@pytest.mark.parametrize("name", ["JOB_ID", "SUBMIT_DIR", "JOB_NODELIST", "NTASKS_PER_NODE"])
def test_outside_a_job_the_script_says_how_to_submit_it(start, capfd, name):
    assert start(SLURM_TASKS_PER_NODE=None, **{f"SLURM_{name}": None}) == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert "submit it with sbatch" in line


@pytest.mark.parametrize(
    ("options", "repeated"),
    [
        ("--backend=mpi --seed 1", "--backend=mpi"),
        ("--model=net.py --dataset=data.py", "--model=net.py --dataset=data.py"),
        ("--model=resnet50 --dataset=data.py", "--dataset=data.py"),
    ],
)
def test_an_option_with_its_value_does_not_take_the_next_word(start, tmp_path, options, repeated):
    (tmp_path / "a").mkdir()
    (tmp_path / "a/settings.yaml").touch()
    assert start("--run-dir", "a", *options.split(), restarts=1) == 0
    assert (tmp_path / "command").read_text() == f"--run-dir a --resume --no-trace {repeated}\n"
