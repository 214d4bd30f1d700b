"""The commands and the Python scripts have --help, refuse unknown options and tolerate a closed pipe."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from experiments.harness.checkout import PUSHREDUCE
from pushreduce.cli.entry import CLOSED_PIPE, clean_exit
from pushreduce.cli.main import COMMANDS

ROOT = Path(__file__).parents[3]
SCRIPTS = [
    path
    for path in sorted((ROOT / "scripts").iterdir())
    if not path.suffix and path.is_file() and "python" in path.read_text().split("\n", 1)[0]
]
every_script = pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.name)


def test_there_are_scripts() -> None:
    assert {"algorithms", "benchmark", "experiment"} <= {script.name for script in SCRIPTS}


@every_script
def test_it_is_an_entry_point(script: Path) -> None:
    assert len(script.read_text().splitlines()) <= 25
    assert script.stat().st_mode & 0o111


@pytest.mark.slow_except("launch", "simulate", "supervise")
@pytest.mark.parametrize("name", [*(script.name for script in SCRIPTS), *sorted(COMMANDS.keys() - {"train"})])
def test_help_says_what_it_does_and_an_unknown_option_ends_with_2(name: str) -> None:
    words = [str(PUSHREDUCE), name] if name in COMMANDS else [str(ROOT / "scripts" / name)]
    program = f"""
import runpy, sys
codes = []
for option in ("--help", "--no-such-option"):
    sys.argv = [*{words!r}, option]
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as ending:
        codes.append(ending.code or 0)
assert codes == [0, 2], codes
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert "usage" in done.stdout
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    "command",
    [
        "-m pushreduce topology exponential 64",
        pytest.param(
            "-m pushreduce plan --cluster hostfiles/ten_gigabit.yaml --model-bytes 1e8 --step-seconds 0.2 "
            "--max-workers 2",
            marks=pytest.mark.slow,
        ),
        "-m pushreduce compare --help",
        "src/train.py --help",
    ],
)
def test_a_closed_output_pipe_gives_no_traceback(command: str, tmp_path: Path) -> None:
    """Imitates `command | head`, with the pipe closed before the first line is written."""
    words = command.split()
    if "plan" in words:
        words += ["--output", str(tmp_path / "plan.png")]
    # With unbuffered output, argparse itself would swallow the error.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with subprocess.Popen(
        [sys.executable, *words],
        cwd=ROOT,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        errors = process.stderr.read()
        assert process.wait(60) == CLOSED_PIPE
    assert "BrokenPipe" not in errors
    assert "Traceback" not in errors


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_leaves_no_partial_files(number: signal.Signals, tmp_path: Path) -> None:
    program = f"""
import os, signal
from pathlib import Path
from pushreduce.cli.entry import clean_exit
from pushreduce.settings.atomic_file import atomic_directory
signal.signal({number.value}, signal.SIG_DFL)  # It is ignored if the tests run in the background.
with clean_exit("program"), atomic_directory(Path("made")) as directory:
    (directory / "half").touch()
    os.kill(os.getpid(), {number.value})
    signal.pause()
"""
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "src")}
    ended = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, env=environment, capture_output=True, timeout=60
    )
    assert (ended.returncode, ended.stderr) == (-number, b"")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("error", "line"),
    [
        (ValueError("no a\nb: make it"), "program: no a\\nb: make it\n"),
        (
            PermissionError(13, "Permission denied", "a"),
            "program: a: Permission denied; correct that and try again\n",
        ),
    ],
)
def test_a_mistake_is_one_line(error: Exception, line: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ending, clean_exit("program"):
        raise error
    assert ending.value.code == 2
    assert capsys.readouterr().err == line
