"""pytest notes the files that have passed and their seconds, with and without workers."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import areas
import pytest
from slow_cases import slow

FILES = {
    "test_passes.py": "def test_one(): pass\ndef test_skipped(): pytest.skip()",
    "test_fails.py": "def test_one(): assert False\ndef test_two(): pass",
    "test_fails_at_its_end.py": (
        "@pytest.fixture(scope='module', autouse=True)\ndef ending(): yield; assert False\ndef test_one(): pass"
    ),
    "test_is_interrupted.py": "def test_one(): pass\ndef test_two(): raise KeyboardInterrupt",
}
CONFTEST = """
from pathlib import Path
from file_records import FileDurations, PassedFiles

def pytest_configure(config):
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(FileDurations(Path("durations")))
        config.pluginmanager.register(PassedFiles(Path("passed")))
"""


@pytest.mark.parametrize("options", ["", slow("-p xdist.plugin -n 1 --max-worker-restart 0")])
def test_only_a_file_whose_tests_have_all_ended_well_has_passed(tmp_path: Path, options: str) -> None:
    for name, text in {**FILES, "conftest.py": CONFTEST, "test_left_out.py": ""}.items():
        (tmp_path / name).write_text(f"import pytest\n{text}\n")
    (tmp_path / "durations").write_text("9.0 test_left_out.py\n8.0 test_deleted.py\n7777.0 test_passes.py\n")
    variables = {"PYTHONPATH": str(areas.TESTS / "unit/support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", *options.split(), *FILES]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=120)
    assert (tmp_path / "passed").read_text() == "test_passes.py\n", done.stdout
    seconds = dict(line.split()[::-1] for line in (tmp_path / "durations").read_text().splitlines())
    assert seconds.keys() == {*FILES, "test_left_out.py"}
    assert seconds["test_left_out.py"] == "9.0"
    assert seconds["test_passes.py"] != "7777.0"
