"""The table and the plot of `pushreduce compare`."""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import matplotlib
import pytest
import yaml
from declared import DECLARED
from PIL import Image

from pushreduce.cli.compare import main
from pushreduce.research.training.reporting.curves import draw_curves
from pushreduce.research.training.reporting.metrics import MetricsRecord, read_records
from pushreduce.research.training.reporting.pending_losses import StepFacts
from pushreduce.research.training.reporting.summary import summarise, write_summary


def make_run(run: Path, settings: dict, num_steps: int = 40, *, finished: bool = True) -> Path:
    run.mkdir()
    (run / "settings.yaml").write_text(yaml.safe_dump(settings, sort_keys=False))
    record = MetricsRecord(run / "metrics.rank0.jsonl", DECLARED)
    for step in range(1, num_steps + 1):
        when = {"step": step, "samples": 64 * step, "epoch": step / 10, "wall_seconds": 0.1 * step}
        facts = StepFacts(
            **when,
            learning_rate=0.1,
            num_samples=32,
            loading_seconds=0.0,
            compute_seconds=0.06,
            local_update_seconds=0.01,
            communication_seconds=0.01,
            blocked_seconds=0.01,
            bytes_sent=10,
        )
        record.step(float("nan") if step == 3 else 1 / step, facts)
        if step % 10 == 0:
            record.evaluation(
                **when,
                validation_loss=2 / step,
                top1_percent=50.0 + step,
                headline_by_rank=[49.0 + step, 48.0 + step],
                consensus_distance=1 / step,
                consensus_distance_updates=10 / step,
                shown={"steps_per_allreduce": {1: step}, "staleness": {}, "messages_kept_back": 2},
            )
    record.close()
    if finished:
        facts = {"algorithm": settings["algorithm"], "num_ranks": 2, "num_workers": 2}
        write_summary(run / "summary.json", summarise(read_records(run / "metrics.rank0.jsonl"), **facts))
    return run


@pytest.fixture
def two_runs(tmp_path: Path) -> list[Path]:
    data = {"dataset": "digits", "batch_size_per_rank": 32}
    return [
        make_run(tmp_path / "baseline", {"algorithm": "allreduce", "seed": 0, "run_dir": "a", "data": data}),
        make_run(
            tmp_path / "overlapped",
            {"algorithm": "lasgd", "seed": 0, "run_dir": "b", "lasgd": {"tau_max": 5}, "data": data},
        ),
    ]


Compare = Callable[..., subprocess.CompletedProcess]


@pytest.fixture
def compare(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Compare:
    """Runs the command in this process, which has already imported matplotlib."""

    def run(*arguments: object) -> subprocess.CompletedProcess:
        command, code = ["pushreduce compare", *map(str, arguments)], 0
        monkeypatch.setattr(sys, "argv", command)
        try:
            main()
        except SystemExit as ending:
            code = ending.code
        return subprocess.CompletedProcess(command, code, *capsys.readouterr())

    return run


@pytest.fixture
def without_figure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pushreduce.research.training.reporting.curves.draw_comparison", lambda *_: None)


def test_differing_settings_come_first_and_common_ones_below(
    compare: Compare, two_runs: list[Path], tmp_path: Path
) -> None:
    done = compare(*two_runs, "--output", tmp_path / "both.png")
    assert done.returncode == 0, done.stderr
    rows = [row.split() for row in done.stdout.splitlines()]
    assert rows[:3] == [
        ["run", "baseline", "overlapped"],
        ["algorithm", "allreduce", "lasgd"],
        ["ranks", "2", "2"],
    ]
    assert ["top-1", "%", "90.00", "90.00"] in rows
    below = " ".join(done.stdout.split())
    for common in ("seed 0", "dataset digits", "batch-size-per-rank 32", "tau-max 5"):
        assert common in below
    assert "run-dir" not in done.stdout
    with Image.open(tmp_path / "both.png") as image:
        assert image.format == "PNG"


@pytest.mark.usefixtures("without_figure")
def test_settings_that_a_run_does_not_use_are_not_compared(compare: Compare, tmp_path: Path) -> None:
    every = {"lasgd": {"tau_max": 5}, "sgp": {"tau": 0, "graph": "ring", "num_peers": 1}, "seed": 0}
    overlapped = {**every, "sgp": {**every["sgp"], "tau": 1}}
    runs = [
        make_run(tmp_path / "first", {"algorithm": "lasgd", **every}),
        make_run(tmp_path / "second", {"algorithm": "sgp", **overlapped}),
    ]
    done = compare(*runs, "--output", tmp_path / "both.png")
    assert done.returncode == 0, done.stderr
    assert [row.split()[0] for row in done.stdout.splitlines()[:3]] == [
        "run",
        "algorithm",
        "ranks",
    ]  # LASGD has no tau.
    below = " ".join(done.stdout.split())
    assert "tau-max 5" in below
    assert "graph ring" in below
    assert "num-peers" not in below


@pytest.mark.usefixtures("without_figure")
def test_measures_and_time_that_differ_are_shown(
    compare: Compare, two_runs: list[Path], tmp_path: Path
) -> None:
    for run, definition, time_stretch in zip(two_runs, ("this", "that"), (1.0, 4.0), strict=True):
        summary = json.loads((run / "summary.json").read_text())
        summary["declared"]["metrics"][0]["definition"] = definition
        del summary["loading_ms_mean"]  # Older runs did not record it.
        write_summary(run / "summary.json", summary | {"time_stretch": time_stretch})
    done = compare(*two_runs, "--output", tmp_path / "both.png")
    assert done.returncode == 0, done.stderr
    lines = [line.split() for line in done.stdout.splitlines()]
    assert lines[2:4] == [["top1-percent-is", "this", "that"], ["time-stretch", "1.0", "4.0"]]


@pytest.mark.slow
def test_a_run_can_be_compared_with_another_of_the_same_name(
    compare: Compare, two_runs: list[Path], tmp_path: Path
) -> None:
    other = tmp_path / "elsewhere"
    other.mkdir()
    again = make_run(other / "baseline", {"algorithm": "allreduce", "seed": 1})
    done = compare(two_runs[0], again, "--output", tmp_path / "same.png")
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[1].split() == ["seed", "0", "1"]
    assert str(again) in done.stdout


def test_what_cannot_be_compared_is_one_line_and_exit_code_2(
    compare: Compare, two_runs: list[Path], tmp_path: Path
) -> None:
    unfinished = make_run(tmp_path / "unfinished", {"algorithm": "lasgd"}, finished=False)
    (tmp_path / "no_run").mkdir()
    png = tmp_path / "compare.png"
    for run, expected in (
        (tmp_path / "nowhere", "not a directory"),
        (tmp_path / "no_run", "settings.yaml"),
        (unfinished, "has not finished"),
    ):
        done = compare(two_runs[0], run, "--output", png)
        assert done.returncode == 2
        assert expected in done.stderr
        assert run.name in done.stderr
        assert len(done.stderr.splitlines()) == 1
        assert not done.stdout
        assert not png.exists()


def test_a_file_that_cannot_be_read_or_written_is_one_line_too(
    compare: Compare, two_runs: list[Path], tmp_path: Path
) -> None:
    (two_runs[1] / "metrics.rank0.jsonl").unlink()
    for run, output in ((two_runs[1], tmp_path / "compare.png"), (two_runs[0], Path("/proc/compare.png"))):
        done = compare(two_runs[0], run, "--output", output)
        assert done.returncode == 2
        (line,) = done.stderr.splitlines()
        assert "No such file" in line


@pytest.mark.slow_except("0")
@pytest.mark.parametrize("num_steps", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 9)), 40])
def test_curves_of_a_run_of_any_length(num_steps: int, tmp_path: Path) -> None:
    run = make_run(tmp_path / "run", {"algorithm": "lasgd"}, num_steps, finished=False)
    draw_curves([run], run / "curves.png")
    draw_curves([run, run], tmp_path / "several.png")
    for png in (run / "curves.png", tmp_path / "several.png"):
        with Image.open(png) as image:
            assert image.format == "PNG"
            assert image.width > image.height > 500


@pytest.mark.slow
def test_seconds_of_a_simulated_run_are_called_virtual(tmp_path: Path) -> None:
    run, svg = make_run(tmp_path / "run", {"algorithm": "lasgd"}, 9), tmp_path / "curves.svg"
    for environment, expected in (
        ({}, "wall clock (s)"),
        ({"simulated": {"num_hosts": 8}}, "virtual time (s)"),
    ):
        (run / "environment.json").write_text(json.dumps(environment))
        with matplotlib.rc_context({"svg.fonttype": "none"}):
            draw_curves([run], svg)
        assert expected in svg.read_text()


@pytest.mark.slow
def test_runs_whose_files_were_saved_on_windows_compare_the_same(
    compare: Compare, two_runs: list[Path], tmp_path: Path
) -> None:
    expected = compare(*two_runs, "--output", tmp_path / "both.png").stdout
    for name in ("settings.yaml", "summary.json"):
        text = (two_runs[0] / name).read_text().replace("dataset: digits", "Dataset: Digits")
        (two_runs[0] / name).write_text(text, encoding="utf-16", newline="\r\n")
    done = compare(*two_runs, "--output", tmp_path / "both.png")
    assert (done.returncode, done.stdout) == (0, expected)
