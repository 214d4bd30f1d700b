"""Data from a newer release is refused in one line, and settings that were written by hand are migrated."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from optimizer_program import build

from pushreduce.cli import compare
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.checkpointing.verified_files import read_sealed_json, write_sealed_json
from pushreduce.research.training.settings.command_line import parse
from pushreduce.settings.format_version import FORMAT, FormatError, check_format
from pushreduce.settings.section import SettingsError

NEWER = FORMAT + 1
REFUSAL = (
    f"has format {NEWER}, but this release of pushreduce reads only formats 1 to {FORMAT}: upgrade pushreduce"
)


def make_newer(run: Path, name: str) -> None:
    (path,) = run.rglob(name)
    if name == "settings.yaml":
        path.write_text(f"format: {NEWER}\nan_unknown_setting: 1\n{path.read_text()}")
    elif name == "manifest.json":
        write_sealed_json(path, {**read_sealed_json(path)[0], "format": NEWER})
    else:  # The first opening brace is that of the summary, or of the record's header.
        path.write_text(path.read_text().replace("{", f'{{"format": {NEWER},', 1))


def assert_refused(errors: str, name: str) -> None:
    (line,) = errors.splitlines()
    assert name in line
    assert line.endswith(REFUSAL)


@pytest.mark.parametrize("name", ["settings.yaml", "manifest.json", "metrics.rank0.jsonl"])
def test_a_newer_run_is_not_resumed(name: str, runs_of, simulate, capsys) -> None:
    run = runs_of("0a30a58") / "allreduce"
    make_newer(run, name)
    before = {path: path.read_bytes() for path in run.rglob("*.*") if "rank1.jsonl" not in path.name}
    assert simulate("--", "--run-dir", run, "--resume", "--epochs", 2) == 2
    assert_refused(capsys.readouterr().err, name)
    assert all(path.read_bytes() == content for path, content in before.items())


@pytest.mark.parametrize("name", ["settings.yaml", "summary.json", "metrics.rank0.jsonl"])
def test_a_newer_run_is_not_compared(name: str, runs_of, monkeypatch, capsys) -> None:
    run = runs_of("0a30a58") / "allreduce"
    make_newer(run, name)
    monkeypatch.setattr(sys, "argv", ["compare", str(run), "--output", str(run / "compare.png")])
    with pytest.raises(SystemExit) as ending:
        compare.main()
    assert ending.value.code == 2
    assert_refused(capsys.readouterr().err, name)


def test_a_newer_state_of_an_algorithm_is_refused() -> None:
    def run_rank(communicator) -> None:
        algorithm = build(communicator, {})[1].algorithm
        with pytest.raises(FormatError, match=REFUSAL):
            algorithm.load_state_dict({**algorithm.state_dict(), "format": NEWER})

    SimulatedCluster(1).run(run_rank)


@pytest.mark.parametrize("version", [0, -1, "3", 2.5, True, None])
def test_a_value_that_is_no_version_is_refused(version: object) -> None:
    with pytest.raises(FormatError, match="not a format version"):
        check_format({"format": version}, "the file")


def settings_from(content: dict, folder: Path):
    path = folder / "settings.yaml"
    path.write_text(json.dumps(content))
    return parse(["--settings", str(path)])


def test_a_partial_settings_file_of_format_1_is_migrated(tmp_path: Path) -> None:
    content = {"data": {"dataset": "synthetic", "image_size": 8, "num_loader_workers": 0}}
    settings = settings_from(content, tmp_path)
    assert settings.images.image_size == 8
    assert settings.for_workers(32).lasgd.gradient_point == 1.0


@pytest.mark.parametrize(
    ("dtype", "given", "compression"),
    [
        ("full", None, None),
        ("full", "2bit", "2bit"),
        ("float16", None, "float16"),
        ("float16", "FP16", "float16"),
    ],
)
def test_a_stored_wire_dtype_becomes_the_compression(dtype, given, compression, tmp_path: Path) -> None:
    content = {"format": 3, "wire": {"wire_dtype": dtype, "compression": given}}
    assert settings_from(content, tmp_path).of_algorithm.compression == compression


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ({"sgp": {"wire_dtype": "full"}, "wire": {"wire_dtype": "full"}}, "remove sgp.wire_dtype"),
        ({"format": FORMAT, "sgp": {"wire_dtype": "full"}}, "unknown setting sgp.wire_dtype"),
        ({"sgp": {"wire_dtype": "full"}, "lasgd": 5}, "section lasgd must be a mapping"),
        ({"wire": {"wire_dtype": "float16", "compression": "2bit"}}, "remove wire.wire_dtype"),
    ],
)
def test_a_mistake_in_an_old_settings_file_is_named(content: dict, message: str, tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=message):
        settings_from(content, tmp_path)
