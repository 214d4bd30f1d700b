"""Runs that earlier releases have stored are resumed, compared, drawn and replayed."""

from __future__ import annotations

import json
import re
import shutil
import sys
from itertools import cycle
from pathlib import Path

import pytest
import torch
import yaml
from launch import ROOT, TRAIN, launched, python, run, run_command
from slow_cases import slow
from stored import RELEASE_NAMES, RELEASES, interface_of, on_private_disks, unpack

from pushreduce.cli import compare, replay
from pushreduce.research.training.reporting.curves import STYLE
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.reporting.summary import read_summary, summarise
from pushreduce.research.training.settings.run import load
from pushreduce.settings.format_version import FORMAT

RUNS = [(release, name) for release in RELEASE_NAMES for name in interface_of(release)["runs"]]
WITH_PRIVATE_DISKS = [name for name in RELEASE_NAMES if (RELEASES / name / "private_disks.tar.xz").exists()]
DEPEND_ON_TIMING = {"adpsgd", "easgd", "parameter-server", "preduce", "sgp-overlap", "7f06147-auto"}
"""In these runs the result depends on when messages arrive, which a release is free to change."""
COMPRESSES_MORE_NOW = "a5a8bcc-lasgd-4bit"
"""Its release sent uncompressed messages around each evaluation, so the result is now only close to that release's."""


def distance(weights: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> float:
    return sum(float(torch.dist(weights[name], other[name])) for name in other)


def contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


# The oldest data passes through the most migrations, and the state of `auto` has changed most often.
@pytest.mark.slow_except(
    "fa42fe1-lasgd", "fa42fe1-sgp", "0a30a58-localsgd", "a5a8bcc-auto", "b3ebb43-auto-slow"
)
@pytest.mark.parametrize(("release", "name"), RUNS)
def test_a_run_resumes_as_it_did_in_its_own_release(release: str, name: str, runs_of, simulate) -> None:
    folder = runs_of(release) / name
    checkpoints = contents(folder / "checkpoints")
    steps = [each for each in read_records(folder / "metrics.rank0.jsonl") if each["kind"] == "step"]
    stopped = torch.load(folder / "model.pt")
    assert simulate("--", "--run-dir", folder, "--resume", "--no-trace", "--epochs", 2) == 0

    assert "resumed at epoch 1." in (folder / "log.txt").read_text()
    assert read_summary(folder)["was_resumed"]
    assert checkpoints.items() <= contents(folder / "checkpoints").items()
    resumed = [each for each in read_records(folder / "metrics.rank0.jsonl") if each["kind"] == "step"]
    assert resumed[: len(steps)] == steps
    assert [each["step"] for each in resumed] == list(range(1, len(resumed) + 1))
    assert read_summary(folder)["epochs"] >= 2
    weights, expected = torch.load(folder / "model.pt"), torch.load(folder.with_name(f"{name}-resumed.pt"))
    if f"{release}-{name}" == COMPRESSES_MORE_NOW:
        assert distance(weights, expected) < 0.1 * distance(stopped, expected)
    elif DEPEND_ON_TIMING.isdisjoint([name, f"{release}-{name}"]):
        torch.testing.assert_close(weights, expected, rtol=1e-3, atol=1e-4)

    newest = max((folder / "checkpoints").iterdir())
    written = [
        yaml.safe_load((folder / "settings.yaml").read_text()),
        json.loads((folder / "summary.json").read_text()),
        json.loads((folder / "metrics.rank0.jsonl").read_text().splitlines()[0]),
        json.loads((newest / "manifest.json").read_text()),
        torch.load(newest / "rank0.pt")["algorithm"],
    ]
    assert [each["format"] for each in written] == [FORMAT] * 5


@pytest.mark.slow
def test_a_run_of_the_first_release_resumes_on_real_ranks(runs_of, tmp_path: Path) -> None:
    """Here the learning rate depends on when a rank hears of the other's samples, so the result is not exact."""
    folder = runs_of("fa42fe1") / "sgp"
    expected = torch.load(folder.with_name("sgp-resumed.pt"))
    before = distance(torch.load(folder / "model.pt"), expected)
    options = ["--run-dir", str(folder), "--resume", "--epochs", "2", "--emulated-step-seconds", "0"]
    finished = run(2, options, cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")})
    assert finished.exit_code == 0, finished.output
    assert distance(torch.load(folder / "model.pt"), expected) < 0.3 * before


@pytest.mark.slow
@pytest.mark.parametrize(("release", "lost"), list(zip(WITH_PRIVATE_DISKS, cycle(["disk0", None]))))
def test_a_lora_run_on_private_disks_resumes_as_it_did_in_its_own_release(release, lost, tmp_path) -> None:
    unpack(RELEASES / release / "private_disks.tar.xz", tmp_path)
    if lost:
        shutil.rmtree(tmp_path / lost)
    program = on_private_disks(python(str(TRAIN), "--resume", "--epochs", "2"))
    finished = run_command(launched(2, program), cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert "resumed at epoch 1." in finished.output
    weights, expected = (torch.load(tmp_path / each) for each in ("disk0/run/model.pt", "resumed.pt"))
    torch.testing.assert_close(weights, expected, rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize("only", ["lasgd", slow(None)])
def test_all_runs_are_compared_and_drawn_without_being_changed(
    only: str | None, runs_of, tmp_path: Path, monkeypatch, capsys
) -> None:
    folders = {release: runs_of(release) for release in RELEASE_NAMES}
    before = contents(tmp_path)
    runs = [folders[release] / name for release, name in RUNS if only in (name, None)]
    # The legend is too long to be laid out.
    monkeypatch.setitem(STYLE, "figure.constrained_layout.use", False)
    monkeypatch.setitem(STYLE, "savefig.dpi", 50)
    figure = tmp_path / "compare.png"
    monkeypatch.setattr(sys, "argv", ["compare", *map(str, runs), "--output", str(figure)])
    compare.main()
    rows = {line.split("  ")[0]: line.split()[-len(runs) :] for line in capsys.readouterr().out.splitlines()}
    stored = [json.loads((each / "summary.json").read_text()) for each in runs]
    assert rows["top-1 %"] == [f"{each['top1_percent']:.2f}" for each in stored]
    assert "-" not in rows["samples/s"]
    assert contents(tmp_path).keys() - before.keys() == {figure}
    assert before.items() <= contents(tmp_path).items()


@pytest.mark.parametrize("release", RELEASE_NAMES)
def test_settings_and_records_are_read_whole(release: str, runs_of) -> None:
    folder = runs_of(release) / "sgp"
    settings = load(folder / "settings.yaml")
    assert (settings.of_algorithm.compression, settings.of_workload.num_synthetic_samples) == ("bfloat16", 64)
    stored = json.loads((folder / "summary.json").read_text())
    assert stored.items() <= read_summary(folder).items()
    first, second = (read_records(folder / f"metrics.rank{rank}.jsonl") for rank in range(2))
    recomputed = summarise(first, [second])
    # These releases have no pooled records, from which the means and the throughput now come.
    for key in stored.keys() & recomputed.keys():
        if not re.search("_mean$|_per_second|loading_percent|warm_up", key):
            assert recomputed[key] == stored[key], key


@pytest.mark.parametrize("release", RELEASE_NAMES)
def test_a_trace_is_replayed(release: str, runs_of, monkeypatch) -> None:
    monkeypatch.setattr(sys, "argv", ["replay", str(runs_of(release) / "lasgd")])
    assert not replay.main()
