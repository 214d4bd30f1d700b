"""Ending a job from outside: signals to the launcher, to all ranks or to one rank, and the sudden death of a rank."""

from __future__ import annotations

import json
import random
import re
import signal
import sys
from pathlib import Path

import pytest
from launch import PUSHREDUCE, TRAIN, Finished, Job, run, run_command, start, start_command
from run_files import checkpoints, model, steps
from slow_cases import slow

from experiments.harness.warm_start import warm_path

EPOCHS = 6
ARGUMENTS = (
    f"--epochs {EPOCHS} --evaluate-every-epochs {EPOCHS} --checkpoint-every-epochs 1 --run-dir run".split()
)


def signal_ranks(job: Job, number: int, ranks: list[int]) -> None:
    processes = job.rank_processes()
    for rank in ranks:
        processes[rank].send_signal(number)


def resume_command(output: str) -> str:
    """Returns the resume command that a stopped run has printed."""
    lines = output.splitlines()
    (index,) = (i for i, line in enumerate(lines) if "To resume:" in line)
    return lines[index + 1].strip()


def run_resume_command(output: str, cwd: Path) -> Finished:
    """Runs the printed resume command unchanged, with a warm start."""
    return run_command(["sh", "-c", resume_command(output)], cwd=cwd, env={"PATH": warm_path(cwd / "warm")})


def assert_complete(run_dir: Path, num_ranks: int) -> None:
    """Asserts that the run has finished, and that no step is missing or repeated."""
    for rank in range(num_ranks):
        numbers = [record["step"] for record in steps(run_dir, rank)]
        assert numbers == list(range(1, len(numbers) + 1))
    summary = json.loads((run_dir / "summary.json").read_text())
    assert summary["epochs"] == pytest.approx(EPOCHS, abs=0.2)
    assert summary["steps_per_rank"] == [len(steps(run_dir, rank)) for rank in range(num_ranks)]


@pytest.mark.parametrize(
    ("num_ranks", "algorithm", "number", "ranks"),
    [
        slow(1, "allreduce", signal.SIGINT, [0]),
        slow(2, "lasgd", signal.SIGINT, [0, 1]),
        (2, "allreduce", signal.SIGUSR1, [1]),
        slow(2, "sgp --tau 1", signal.SIGTERM, [1]),
    ],
    ids=["interrupted-alone", "interrupted", "one-pre-empted", "sgp-one-terminated"],
)
def test_a_signal_saves_a_checkpoint_and_prints_how_to_resume(num_ranks, algorithm, number, ranks, tmp_path):
    run_dir = tmp_path / "run"
    arguments = [*ARGUMENTS, "--algorithm", *algorithm.split()]
    is_cold = algorithm == "lasgd"
    with start(num_ranks, arguments, log=tmp_path / "log", cwd=tmp_path, is_cold=is_cold) as job:
        job.wait_until(lambda: len(checkpoints(run_dir)) > 0)
        signal_ranks(job, number, ranks)
        stopped = job.finish()
    assert stopped.exit_code == 128 + number, stopped.output
    assert "Traceback" not in stopped.output
    assert not (run_dir / "model.pt").exists()
    newest = checkpoints(run_dir)[-1]
    assert newest.name.endswith(f"-step-{len(steps(run_dir))}"), "saved where it stopped, not before"
    finished = run_resume_command(stopped.output, tmp_path)
    assert finished.exit_code == 0, finished.output
    assert "resumed at" in finished.output
    assert_complete(run_dir, num_ranks)


@pytest.mark.slow
def test_a_killed_rank_ends_the_job_which_resumes_from_its_last_checkpoint(tmp_path):
    run_dir = tmp_path / "run"
    with start(2, ARGUMENTS, log=tmp_path / "log", cwd=tmp_path, is_cold=True) as job:
        job.wait_until(lambda: len(checkpoints(run_dir)) > 0)
        ranks = job.rank_processes()
        maps = Path(f"/proc/{ranks[0].pid}/maps").read_text()
        ranks[1].kill()
        killed = job.finish(timeout_seconds=60)
        ranks[0].wait(timeout=60)  # No rank is left behind.
    assert killed.exit_code != 0
    assert "rank 1 on " in killed.output
    assert not [path for path in re.findall(r"/dev/shm/\S+$", maps, re.MULTILINE) if Path(path).exists()]
    assert not (run_dir / "model.pt").exists()
    finished = run(2, ["--run-dir", "run", "--resume"], cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert_complete(run_dir, 2)


@pytest.mark.slow
def test_a_signal_to_the_launcher_reaches_all_ranks(tmp_path):
    """A batch system does this when the allocated time is over. The resume command also works for a traced run."""
    run_dir = tmp_path / "run"
    with start(2, [*ARGUMENTS, "--trace"], log=tmp_path / "log", cwd=tmp_path) as job:
        job.wait_until(lambda: len(checkpoints(run_dir)) > 0)
        job.terminate_launcher()
        stopped = job.finish()
    assert stopped.exit_code != 0
    finished = run_resume_command(stopped.output, tmp_path)
    assert finished.exit_code == 0, finished.output
    assert_complete(run_dir, 2)


@pytest.mark.slow
def test_a_supervised_run_finishes_although_a_rank_is_killed(tmp_path):
    """The rank is killed at a random step, after a warm start. experiments/reliability has longer runs with more
    faults.
    """
    run_dir, num_checkpoints = tmp_path / "run", random.randint(1, 3)
    command = f"{sys.executable} {PUSHREDUCE} supervise -- mpirun -np 2 python {TRAIN}".split()
    env = {"PATH": warm_path(tmp_path / "warm")}
    with start_command([*command, *ARGUMENTS], log=tmp_path / "log", cwd=tmp_path, env=env) as job:
        job.wait_until(lambda: len(checkpoints(run_dir)) >= num_checkpoints)
        job.rank_processes()[1].kill()
        finished = job.finish()
    assert finished.exit_code == 0, finished.output
    assert "restart 1 of 10; newest checkpoint: 0" in finished.output
    assert "restart 2" not in finished.output
    assert_complete(run_dir, 2)
    assert model(run_dir)
