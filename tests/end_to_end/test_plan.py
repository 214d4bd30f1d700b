"""Tests that `pushreduce plan` reports a mistake in one line with the remedy, exits with 2 and writes nothing."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from launch import PUSHREDUCE, ROOT, python

from pushreduce.cli import plan

EXAMPLE = ROOT / "hostfiles" / "ten_gigabit.yaml"


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("--cluster none.yaml --model-bytes 1e6", ["none.yaml cannot be read"]),
        ("--cluster bad.yaml --model-bytes 1e6", ["bad.yaml", "link_bits_per_second is 0.0", "above 0"]),
        ("--cluster {example}", ["--model", "--model-bytes", "required"]),
        ("--cluster {example} --model-bytes 3", ["--model-bytes 3", "from 1e3"]),
        ("--cluster {example} --model-bytes nan", ["--model-bytes nan", "from 1e3"]),
        ("--cluster {example} --model fasterrcnn_resnet50_fpn", ["unknown model", "fasterrcnn"]),
        ("--cluster {example} --model cnn", ["cnn", "give --model-bytes"]),
        ("--cluster {example} --model-bytes 1e6 --max-workers 1", ["--max-workers 1", "from 2 to 1024"]),
        (
            "--cluster {example} --model-bytes 1e6 --max-workers 5000",
            ["--max-workers 5000", "from 2 to 1024"],
        ),
        ("--cluster {example} --model-bytes 1e6 --step-seconds -1", ["step_seconds is -1.0", "at least 0"]),
        ("--cluster {example} --model-bytes 1e6 --step-seconds 0", ["step_seconds is 0", "--step-seconds"]),
        ("--cluster {example} --model-bytes 1e6 --output no/plan.png", ["no is not a directory"]),
        ("--cluster {example} --model-bytes 1e6 --output plan.pdf", ["plan.pdf", ".png"]),
        ("--cluster {example} --model-bytes 1e6 --compression 5bit", ["--compression is '5bit'", "2bit"]),
        ("--cluster {example} --model-bytes 1e6 --seed -1", ["--seed is -1", "[0, inf)"]),
    ],
)
def test_mistakes(arguments: str, words: list[str], tmp_path: Path, monkeypatch, capfd) -> None:
    text = EXAMPLE.read_text().replace("link_bits_per_second: 9.4e+9", "link_bits_per_second: 0")
    (tmp_path / "bad.yaml").write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["plan", *arguments.format(example=EXAMPLE).split()])
    with pytest.raises(SystemExit) as ending:
        plan.main()
    output, error = capfd.readouterr()
    assert (ending.value.code, output) == (2, "")
    (line,) = error.splitlines()
    assert line.startswith("plan: ")
    for word in words:
        assert word in line
    assert [path.name for path in tmp_path.iterdir()] == ["bad.yaml"]


@pytest.mark.slow
def test_the_script_exits_with_one_line_after_a_mistake(tmp_path: Path) -> None:
    command = python(str(PUSHREDUCE), "plan", "--cluster", "none.yaml", "--model-bytes", "1e6")
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (2, "")
    (line,) = done.stderr.splitlines()
    assert "none.yaml cannot be read" in line
