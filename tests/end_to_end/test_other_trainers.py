"""Runs the examples in docs/your_own_loop.md unchanged on real ranks, and checks the guarantees for each trainer.

Each trainer is launched on 2 ranks, and all but Accelerate also on 4. `trainers/NAME.py` runs the example and then
makes its checks.
"""

from __future__ import annotations

import itertools
import re
from pathlib import Path

import pytest
from launch import ROOT, launched, python, run_command

GUIDE = (ROOT / "docs" / "your_own_loop.md").read_text()
CHECKS = Path(__file__).parent / "trainers"
TIMEOUT_SECONDS = 420.0  # Each of four ranks imports a trainer.
NAMES = ["accelerate", "ddp", "horovod", "lightning", "transformers"]


def sides(name: str) -> tuple[str, str]:
    """Returns the program before and after the diff that the example shows."""
    (difference,) = re.findall(rf"<!-- tested: {name} -->\n```diff\n(.*?)```", GUIDE, flags=re.DOTALL)
    lines = difference.splitlines()
    assert all(line[0] in " +-" for line in lines)
    before, after = ("".join(line[1:] + "\n" for line in lines if line[0] in signs) for signs in (" -", " +"))
    return before, after


@pytest.mark.timeout(TIMEOUT_SECONDS + 30)
@pytest.mark.parametrize(
    ("name", "num_ranks"), [*itertools.product(NAMES, [2]), *itertools.product(NAMES[1:], [4])]
)
def test_the_example_trains_and_passes_the_trainers_checks(name: str, num_ranks: int, tmp_path: Path):
    _, after = sides(name)
    (tmp_path / "mine.py").write_text(after)
    program = python(str(CHECKS / f"from_{name}.py"), "mine.py")
    finished = run_command(
        launched(num_ranks, program),
        cwd=tmp_path,
        timeout_seconds=TIMEOUT_SECONDS,
        env={"PYTHONPATH": str(ROOT / "src"), "HF_HUB_OFFLINE": "1"},
    )
    assert finished.exit_code == 0, finished.output
    assert finished.output.count("all checks passed") == 1, finished.output


@pytest.mark.parametrize("name", NAMES)
def test_an_example_changes_few_lines_of_an_ordinary_script(name: str):
    before, after = sides(name)
    compile(before, name, "exec")
    assert "pushreduce" not in before
    assert len(set(after.splitlines()) - set(before.splitlines())) <= 10


def test_every_example_is_tested():
    assert sorted(re.findall(r"<!-- tested: (\w+) -->", GUIDE)) == NAMES
