"""Other people's loops on real ranks: the pages of docs/your_own_loop.md as they stand, and what trainers promise.

Each trainer is launched on 2 ranks, and all but Accelerate also on 4: `trainers/NAME.py` runs the page, then checks.
"""

from __future__ import annotations

import itertools
import re
from pathlib import Path

import pytest
from launch import ROOT, launched, python, run_command

PAGE = (ROOT / "docs" / "your_own_loop.md").read_text()
CHECKS = Path(__file__).parent / "trainers"
TIMEOUT_SECONDS = 420.0  # four ranks import a trainer each
NAMES = ["accelerate", "ddp", "horovod", "lightning", "transformers"]


def sides(name: str) -> tuple[str, str]:
    """The program before and after, from the difference that the page shows."""
    (difference,) = re.findall(rf"<!-- tested: {name} -->\n```diff\n(.*?)```", PAGE, flags=re.DOTALL)
    lines = difference.splitlines()
    assert all(line[0] in " +-" for line in lines)
    before, after = ("".join(line[1:] + "\n" for line in lines if line[0] in signs) for signs in (" -", " +"))
    return before, after


@pytest.mark.timeout(TIMEOUT_SECONDS + 30)
@pytest.mark.parametrize(
    ("name", "num_ranks"), [*itertools.product(NAMES, [2]), *itertools.product(NAMES[1:], [4])]
)
def test_the_page_trains_and_the_trainer_keeps_its_promises(name: str, num_ranks: int, tmp_path: Path):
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
    assert finished.output.count("all promises kept") == 1, finished.output


@pytest.mark.parametrize("name", NAMES)
def test_a_page_is_a_few_lines_different_and_begins_at_what_people_have(name: str):
    before, after = sides(name)
    compile(before, name, "exec")
    assert "pushreduce" not in before
    assert len(set(after.splitlines()) - set(before.splitlines())) <= 10


def test_no_page_is_left_out():
    assert sorted(re.findall(r"<!-- tested: (\w+) -->", PAGE)) == NAMES
