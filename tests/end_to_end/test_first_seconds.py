"""A job answers before its slow imports, and a rank imports only what it needs."""

import pytest
from launch import TRAIN, launched, run_command

HEAVY = ("torch", "transformers", "datasets", "sklearn", "scipy", "matplotlib", "tensorboard")
PROGRAM = f"""
import atexit, os, runpy, sys
rank = os.environ.get("PMI_RANK") or os.environ.get("OMPI_COMM_WORLD_RANK")
# A single write cannot be interleaved with another rank's.
atexit.register(lambda: os.write(1, f"rank {{rank}} imported {{[m for m in {HEAVY} if m in sys.modules]}}\\n".encode()))
runpy.run_path({str(TRAIN)!r}, run_name="__main__")
"""


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--recipe lora --data-dir chats.jsnl", "chats.jsnl does not exist"),
        ("--recipe lora --data-dir . --validation-data held.csv --backend torch", "held.csv does not exist"),
        ("--recipe lora --data-dir . --model ./smol", "--model ./smol is not a folder"),
        ("--recipe language-model", "data/text does not exist"),
        ("--dataset cifar10 --data-dir cifar", "cifar does not exist"),
        ("--run-dir .", "already holds a run"),
        ("--run-dir frist --resume", "frist holds no run"),
        ("--run-dir new --auto-resume --recipe language-model", "data/text does not exist"),
        ("--evaluate frist/model.pt", "frist/model.pt cannot be read"),
    ],
)
def test_a_wrong_path_is_reported_without_the_slow_imports(options, cause, tmp_path):
    (tmp_path / "settings.yaml").touch()
    finished = run_command(["python", "-c", PROGRAM, *options.split()], cwd=tmp_path)
    assert finished.exit_code == 2
    (line,) = finished.error_lines
    assert cause in line
    assert "imported []" in finished.output


@pytest.mark.slow
def test_the_default_job_says_first_that_it_starts_and_only_rank_0_imports_the_plots(tmp_path):
    finished = run_command(launched(2, ["python", "-c", PROGRAM, "--max-steps", "1"]), cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert finished.output.startswith("starting on 2 ranks")
    assert finished.output.count("starting on") == 1
    assert "rank 1 imported ['torch']" in finished.output
