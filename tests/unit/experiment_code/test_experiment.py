"""Tests that scripts/experiment computes its own results, copies its tables, and reports invalid plans in one line."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from experiments.harness import experiment, own_results
from experiments.harness.experiment_plot import draw_differences
from experiments.harness.readme_tables import documents, insert_table
from pushreduce import workloads
from pushreduce.research.sweep import processes
from pushreduce.research.training.reporting.metrics import RunMetadata
from pushreduce.research.training.settings.run import load
from pushreduce.settings.format_version import with_format
from pushreduce.workloads.workload_spec import Metric

ROOT = Path(__file__).parents[3]

PLAN = "{seeds: [0, 1], cluster: c.yaml, num_hosts: 2, variants: {a: --algorithm sgp}}"
PUBLISHED = (
    "variant,num_ranks,seed,top1_percent,wall_seconds,commit\na,2,0,1.0,2.5,theirs\na,2,1,2.0,2.5,theirs\n"
)
BEFORE, AFTER = "# Title\n\n<!-- table: new.md -->\n", "<!-- end of table -->\n\nMore.\n"


def test_a_table_replaces_the_old_one_and_nothing_else(tmp_path: Path) -> None:
    readme, table = tmp_path / "README.md", tmp_path / "new.md"
    table.write_text("| new |\n")
    insert_table(readme, table)
    assert not readme.exists()
    for old in ("", "| old |\n| 1 |\n"):
        readme.write_text(BEFORE + old + AFTER)
        insert_table(readme, table)
        assert readme.read_text() == BEFORE + "| new |\n" + AFTER
    readme.write_text(unmarked := "# Title\n<!-- table: other.md -->\n<!-- end of table -->\n")
    insert_table(readme, table)
    assert readme.read_text() == unmarked


def test_a_table_without_an_end_is_refused_before_anything_is_lost(tmp_path: Path) -> None:
    readme, table = tmp_path / "README.md", tmp_path / "new.md"
    table.write_text("| new |\n")
    readme.write_text(BEFORE + "More.\n")
    with pytest.raises(ValueError, match="no <!-- end of table -->"):
        insert_table(readme, table)
    assert readme.read_text() == BEFORE + "More.\n"


def test_documents_are_the_readme_and_docs(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    for name in ("b.md", "a.md", "plot.png"):
        (tmp_path / "docs" / name).touch()
    assert [path.name for path in documents(tmp_path)] == ["README.md", "a.md", "b.md"]


def test_differences_are_drawn_where_a_seed_has_both(tmp_path: Path) -> None:
    rows = [
        {"group": group, "variant": variant, "seed": seed, "top1_percent": 90.0 + seed + len(variant)}
        for group in ("few", "many", "huge")
        for variant in ("base", "one", "other")
        for seed in (0, 1)
    ]
    metric, png = Metric("top1_percent", "top-1", "%"), tmp_path / "differences.png"
    draw_differences(rows[:2], "base", metric, png)
    assert not png.exists()
    draw_differences(rows, "base", metric, png)
    assert png.stat().st_size > 0


def test_a_folder_that_is_not_an_experiment_is_refused(tmp_path) -> None:
    with pytest.raises(ValueError, match="name an experiment's directory"):
        experiment.read_plan(tmp_path)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A small experiment in a checkout of its own."""
    monkeypatch.setattr(experiment, "ROOT", tmp_path)
    monkeypatch.setattr(own_results, "EXPERIMENTS", tmp_path / "experiments")
    monkeypatch.setattr(own_results, "RUNS", tmp_path / "runs")
    (folder := tmp_path / "experiments" / "new").mkdir(parents=True)
    (tmp_path / "README.md").touch()
    (folder / "settings.yaml").write_text("{data: {dataset: digits, model: mlp}, training: {epochs: 2}}")
    shutil.copy(ROOT / "hostfiles" / "ten_gigabit.yaml", folder / "c.yaml")
    (folder / "runs.yaml").write_text(PLAN)
    return folder


@pytest.fixture
def call(folder, monkeypatch):
    def run(*options):
        monkeypatch.setattr("sys.argv", ["experiment", str(folder), *options])
        experiment.main()

    return run


@pytest.fixture
def trained_seeds(monkeypatch):
    """Replaces the training command by one that only writes a summary, and lists the seeds that it has run."""
    seeds = []

    def train(runs, *_):
        for run, definition in runs.items():
            definition.store(run)
            seeds.append(run.seed)
            finish(run, top1_percent=91.0)
        return []

    monkeypatch.setattr(processes, "train", train)
    monkeypatch.setattr(experiment, "draw_curves", lambda *_: None)
    return seeds


def finish(run, **results):
    run.path.mkdir(parents=True)
    declared = RunMetadata((Metric("top1_percent", "top-1", "%"),), (), "images").to_json()
    summary = with_format({"declared": declared, "validation_loss": 0.5, **results})
    (run.path / "summary.json").write_text(json.dumps(summary))
    (run.path / "metrics.rank0.jsonl").touch()


def accuracies(folder):
    return [float(row["top1_percent"]) for row in experiment.read_results(folder).values()]


def test_published_rows_are_shown_but_do_not_count_as_finished(folder, call, trained_seeds, capsys):
    (folder / "results.csv").write_text(PUBLISHED)
    call("--redraw")
    assert trained_seeds == []
    assert "1.50" in capsys.readouterr().out
    call("--seeds", "1")
    output = capsys.readouterr().out
    assert output.index("91.00") < output.index("| 1.50")
    assert accuracies(own_results.folder_of(folder)) == [91.0]
    assert (folder / "results.csv").read_text() == PUBLISHED
    call("--seeds", "1", "--publish")
    assert accuracies(folder) == [1.0, 91.0]
    call()
    assert trained_seeds == [1, 0]
    assert accuracies(folder) == [1.0, 91.0]


def test_a_new_experiment_gets_its_results_without_publishing(folder, call, trained_seeds):
    subprocess.run(["git", "init", "-q", experiment.ROOT], check=True, timeout=60)
    call("--seeds", "0")
    shutil.rmtree(own_results.RUNS)
    call("--seeds", "1")
    assert accuracies(folder) == [91.0, 91.0]
    (folder / "results.csv").write_text(PUBLISHED)
    subprocess.run(["git", "add", "results.csv"], cwd=folder, check=True, timeout=60)
    call()
    assert (folder / "results.csv").read_text() == PUBLISHED


@pytest.mark.parametrize(
    ("plan", "options", "words"),
    [
        (PLAN.replace("sgp", "lasgd"), [], "--algorithm is not the same"),
        (PLAN.replace("{a:", "{a b: '', a-b:"), [], "would both use"),
        (PLAN, ["--variants", "b"], "choose from ['a']"),
        (PLAN, ["--jobs", "0"], "give 1 or more"),
    ],
)
def test_refusals_come_before_any_training(folder, call, trained_seeds, capsys, plan, options, words):
    call("--seeds", "1")
    (folder / "runs.yaml").write_text(plan)
    with pytest.raises(SystemExit, match="2"):
        call(*options)
    assert words in capsys.readouterr().err
    assert trained_seeds == [1]


@pytest.mark.slow
def test_two_runs_really_train_at_once(folder, call):
    (folder / "results.csv").write_text(PUBLISHED)
    call("--jobs", "2")
    first, second = accuracies(own_results.folder_of(folder))
    assert min(first, second) > 30.0


PLANS = sorted(ROOT.glob("experiments/**/runs.yaml"))


@pytest.mark.parametrize("path", PLANS, ids=lambda path: path.parent.name)
def test_published_tables_are_drawn_from_their_rows(path: Path) -> None:
    rows = list(experiment.read_results(path.parent).values())
    headline = workloads.spec(load(path.parent / "settings.yaml").data.dataset).metrics[0]
    baseline = experiment.read_plan(path.parent).baseline
    if rows:
        assert experiment.table(rows, baseline, headline) == (path.parent / "results.md").read_text()
    else:
        assert not (path.parent / "results.md").exists()


def test_differences_to_the_baseline_are_paired_by_seed_within_a_group():
    def row(group: str, variant: str, seed: int, top1: float, loss: float) -> dict[str, str]:
        row = {
            "group": group,
            "variant": variant,
            "seed": str(seed),
            "num_ranks": "4",
            "iteration_ms_mean": "1",
        }
        return {**row, "top1_percent": str(top1), "validation_loss": str(loss)}

    rows = [row("g", "base", 0, 90.0, 0.3), row("g", "base", 1, 80.0, 0.5), row("h", "base", 0, 0.0, 9.0)]
    rows += [row("g", "new", 1, 79.5, 0.51), row("g", "new", 0, 89.5, 0.31), row("g", "new", 2, 1.0, 1.0)]
    lines = experiment.table(rows, "base", Metric("top1_percent", "top-1", "%")).splitlines()
    (new,) = (line for line in lines if line.startswith("| g: new"))
    assert "| -0.50 [-0.50, -0.50] | 10.0 [10.0, 10.0] |" in new  # seed 2 has no partner
    (base,) = (line for line in lines if line.startswith("| g: base"))
    assert "|  |  |" in base
    assert len({line.count("|") for line in lines}) == 1


def test_new_runs_are_merged_into_older_results(folder):
    """Older results have the median iteration time instead of the mean, and no status."""
    (folder / "runs.yaml").write_text("{variants: {a: '', b: '', c: ''}, num_ranks: 4, baseline: a}")
    earlier = "group,variant,num_ranks,seed,top1_percent,iteration_ms_median\n,a,4,0,90.0,58.25\n"
    (folder / "results.csv").write_text(earlier)
    plan = experiment.read_plan(folder)
    finish(plan.runs[1], top1_percent=91.0, iteration_ms_mean=60.5)
    finish(plan.runs[2], validation_loss=None)
    for _ in range(2):
        experiment.publish(folder, plan)
        before, after, _ = experiment.read_results(folder).values()
        assert (before["iteration_ms_median"], after["iteration_ms_mean"]) == ("58.25", "60.5")
    *_, first, last, diverged = (folder / "results.md").read_text().splitlines()
    assert "| 1 (1 diverged) | diverged |" in diverged
    assert first.endswith("| - |")
    assert "| 60.5 " in last


def test_results_without_means_show_their_median_iteration_times() -> None:
    row = {
        "group": "",
        "variant": "a",
        "seed": 0,
        "num_ranks": 4,
        "top1_percent": 90,
        "iteration_ms_median": "58.2",
    }
    heading, _, line = experiment.table([row], None, Metric("top1_percent", "top-1", "%")).splitlines()
    assert "| Median iteration time" in heading
    assert line.endswith("| 58.2 (58.2 … 58.2) |")
