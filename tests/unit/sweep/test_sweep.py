"""Tests `pushreduce sweep`: its plans, its refusals, its results, and how it starts and stops runs."""

from __future__ import annotations

import csv
import os
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

from experiments.harness.checkout import PUSHREDUCE, ROOT
from experiments.harness.jobs import Job
from experiments.harness.warm_start import are_possible, warm
from pushreduce.cli import simulate
from pushreduce.cli import sweep as command
from pushreduce.research.sweep import curves, figure_style, processes, results, table
from pushreduce.research.sweep.file import read_sweep_file
from pushreduce.research.sweep.plan import make_plan
from pushreduce.research.training.reporting.summary import read_summary
from pushreduce.workloads.workload_spec import Metric

CLUSTER = "num_hosts: 2\nlink_bits_per_second: 1.0e+9\nround_trip_ms: 1\nstep_seconds: 0.1\n"
SIMULATED = "cluster: c.yaml\noptions: --model mlp --epochs 2\n"
TOP_1 = Metric("top1_percent", "top-1", "%")
FAKE_TRAINER = """
import json, pathlib, sys

words = sys.argv[1:]
seed, run = int(words[words.index("--seed") + 1]), pathlib.Path(words[-1])
run.mkdir(exist_ok=True)
given = dict(zip(words, words[1:]))
slowness = float(given.get("--straggler-slowness", 1))
batch_size = int(given.get("--batch-size-per-rank", 32 if int(given.get("--num-workers", 2)) < 16 else 16))
settings = {"format": 3, "algorithm": "sgp" if "sgp" in words else "lasgd", "sgp": {"tau": 0}}
settings |= {"data": {"batch_size_per_rank": batch_size}, "training": {"epochs": 2}}
settings |= {"optimizer": {"max_lr_scaling": 1, "learning_rate": given.get("--learning-rate")}}
(run / "settings.yaml").write_text(json.dumps(settings))
with open("trained", "a") as file:
    print(run.name, file=file)
if "1000000" in words and seed == 1:
    sys.exit("error: rank 1: the loss is nan: lower --learning-rate, or add --warmup-epochs or --max-grad-norm")
if "--trace" in words:
    sys.exit("error: the disk is full")
declared = {"metrics": [{"name": "top1_percent", "title": "top-1", "unit": "%"}], "shows": [], "sample_noun": ""}
if "--dataset" in words:
    declared["metrics"].append({"name": "own_gap", "title": "gap", "higher_is_better": False})
records = [{"kind": "declared", "format": 3, "step": 0, **declared}]
for epoch in (1, 2):
    at = {"step": epoch, "epoch": epoch, "wall_seconds": 10.0 * epoch * slowness + seed}
    records += [{"kind": "pooled", "loss": 1 / epoch, "num_samples": 8, "bytes_on_wire": 1e6, **at}]
    at |= {"consensus_training_loss": 3 / epoch, "consensus_distance": 5 / epoch, "own_gap": 0.8 / epoch}
    records += [{"kind": "evaluation", "top1_percent": 45 * epoch + seed, "validation_loss": 1 / epoch, **at}]
(run / "metrics.rank0.jsonl").write_text("".join(json.dumps(each) + "\\n" for each in records))
summary = {"format": 3, "declared": declared, "bytes_sent_per_worker": 2_000_000, **records[-1]}
(run / "summary.json").write_text(json.dumps(summary))
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (folder := tmp_path / "my study").mkdir()
    (folder / "c.yaml").write_text(CLUSTER)
    return folder


@pytest.fixture
def call(folder, monkeypatch, capsys):
    """Runs a sweep from another directory, and returns its error, which is "" after a success."""
    monkeypatch.chdir(folder.parent)

    def run(text: str, *options: str) -> str:
        (folder / "s.yaml").write_text(text)
        monkeypatch.setattr("sys.argv", ["sweep", "my study/s.yaml", *options])
        try:
            command.main()
        except SystemExit as ending:
            code = ending.code
        else:
            return ""
        assert code == 2
        (line,) = capsys.readouterr().err.splitlines()
        return line

    return run


@pytest.fixture
def trained(folder, monkeypatch):
    """Replaces training by a quick program and leaves out the figures. Returns a function that lists the runs."""
    monkeypatch.setattr(processes, "_PROGRAM", [sys.executable, "-S", "-c", FAKE_TRAINER])
    monkeypatch.setattr(curves, "draw_curves", lambda *_: None)
    (folder / "trained").touch()
    return lambda: (folder / "trained").read_text().split()


@pytest.fixture
def figures(monkeypatch):
    """Replaces training by a quick program, and collects the functions that would draw the figures, by name."""
    monkeypatch.setattr(processes, "_PROGRAM", [sys.executable, "-S", "-c", FAKE_TRAINER])
    drawings = {}
    monkeypatch.setattr(figure_style, "save_figure", lambda _, name, draw: drawings.update({name: draw}))
    return drawings


@pytest.fixture
def warm_runs(monkeypatch):
    """Saves the runs of a sweep in this process from importing torch. A sweep in another process starts them cold."""
    if are_possible():
        monkeypatch.setattr(processes, "_PROGRAM", warm([str(PUSHREDUCE)]))


def plan_of(text: str, folder: Path):
    (folder / "s.yaml").write_text(text)
    return make_plan(read_sweep_file(folder / "s.yaml"), folder / "runs" / "s")


def rows_in(folder: Path) -> list[dict[str, str]]:
    return list(csv.DictReader((folder / "runs/s/results.csv").read_text().splitlines()))


def test_the_files_grid_makes_groups_and_a_variants_grid_makes_variants(folder):
    text = "grid: {num_hosts: [2, 4]}\nvariants: {a: '', b: {options: --algorithm sgp, grid: {tau: [0, 1]}}}"
    runs = plan_of(SIMULATED + text, folder).runs
    assert [run.variant for run in runs] == ["a", "b, tau 0", "b, tau 1"] * 2
    assert (runs[-1].group, runs[-1].num_ranks) == ("num_hosts 4", 4)
    assert " ".join(runs[-1].options) == "--model mlp --epochs 2 --algorithm sgp --tau 1"


def test_a_grid_alone_makes_variants_of_switches_and_lists(folder):
    (run,) = plan_of("num_ranks: 2\ngrid: {nesterov: [false], --decay-epochs: [[1, 2.5]]}", folder).runs
    assert (run.group, run.variant) == ("", "nesterov false, decay-epochs 1 2.5")
    assert run.options == ("--no-nesterov", "--decay-epochs", "1", "2.5")
    assert run.launcher == ("mpirun", "-np", "2")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("seeds: [0", "s.yaml, line 1"),
        ("- 1", "line 1: the file is a list"),
        (SIMULATED + "epochs: 3", "line 3: the file has no key `epochs`: give a training option as in"),
        (SIMULATED + "seed: [3]", "line 3: the file has no key `seed`: did you mean `seeds`?"),
        (SIMULATED + "variants:\n  a: {tau: 1}", "line 4: the variant a has no key `tau`"),
        (SIMULATED + "variants: [a, b]", "line 3: `variants` is a list"),
        ("cluster: c.yaml\noptions: {epochs: 2}", "line 2: `options` is a mapping"),
        (SIMULATED + "grid: {tau: 1}", "line 3: tau in the grid is `1`: list its values"),
        (SIMULATED + "target: high", "line 3: `target` is `high`"),
        (SIMULATED + "metric: speed", "line 3: a run has no metric `speed`: choose top-1"),
        (SIMULATED + "straggler_slowness: 0", "line 3: `straggler_slowness` is `0`"),
        ("num_ranks: 2\nstraggler_slowness: 2", "line 2: `straggler_slowness` needs a simulated"),
        ("seeds: [0]\ncluster: absent.yaml", "line 2: cluster file"),
        ("cluster: c.yaml\noptions: --epochs 0\nvariants:\n  a:", "line 2: a: --epochs"),
        (SIMULATED + "variants:\n  a:\n  b: --tau 1", "line 5: b: --tau"),
        ("variants: {a: '', a: ''}", "twice"),
        ("seeds: 3", "line 1: `seeds` is `3`: write [0, 1, 2] for that many seeds, or [3] for that one"),
        ("seeds: [0]", "give `cluster` to simulate"),
        ("{num_ranks: 2, launcher: bash}", "not a launcher"),
        ("{num_ranks: 2, launcher: mpirun -np 4}", "remove it from `launcher`"),
        ("{num_ranks: 2, launcher: /nowhere/mpirun}", "not installed"),
        ("{num_ranks: 2, variants: {a: '', b: {cluster: c.yaml}}}", "virtual and real"),
        (SIMULATED + "launcher: mpirun", "remove one"),
        (SIMULATED + "seeds: [1, 1]", "line 3: a seed is listed twice"),
        (SIMULATED + "variants: {a b: '', a-b: ''}", "would both use"),
        (SIMULATED + "variants: {a: sgp}", "does not start with an option"),
        (SIMULATED + "baseline: b", "baseline b is not one"),
        (SIMULATED + "grid: {seed: [1, 2]}", "under `seeds`"),
        (SIMULATED + "grid: {epochs: [1, 2]}", "also given elsewhere"),
        (SIMULATED + "grid: {num_hosts: [0]}", "num_hosts"),
        (SIMULATED + f"grid: { ({name: list(range(50)) for name in 'abcdefgh'}) }", "more than 10,000"),
        (SIMULATED + "variants: {a: '', last: --algorithm lasgd --tau 1}", "last: --tau"),
        (SIMULATED + "variants: {a: '', last: --algorithm missing.py}", "my study/missing.py"),
        (SIMULATED + "variants: {a: '', last: --device cuda}", "last: --device cuda"),
    ],
)
def test_a_mistake_is_one_line_before_any_training(call, trained, text, words):
    assert words in call(text)
    assert trained() == []


@pytest.mark.parametrize(
    ("where", "options", "num_workers"),
    [
        ("cluster: c.yaml", "", 2),
        ("num_ranks: 4", "", 4),
        ("cluster: c.yaml\nnum_ranks: 3\nranks_per_host: 3", "--worker host", 1),
        ("cluster: c.yaml\nnum_ranks: 6\nranks_per_host: 2", "--worker host", None),
    ],
)
def test_a_graph_of_the_wrong_size_is_refused_before_any_run(
    folder, call, trained, where, options, num_workers
):
    (folder / "edges").write_text("0 1\n1 2\n")
    error = call(f"{where}\nvariants: {{a: '', last: --algorithm sgp --graph edges {options}}}")
    if num_workers is None:
        assert error == ""
    else:
        assert f"has 3 nodes, but the number of workers is {num_workers}" in error
        assert trained() == []


def test_a_diverged_run_is_a_row_that_no_mean_hides(folder, call, trained):
    text = SIMULATED + "seeds: [0, 1]\ntarget: 46\ngrid: {learning-rate: [1e6, 0.1]}"
    assert call(text) == call(text) == ""
    assert len(trained()) == 4
    assert [row["status"] for row in rows_in(folder)] == ["finished", "finished", "diverged", "finished"]
    _, _, high, low, _, note = (folder / "runs/s/results.md").read_text().splitlines()
    assert "| 2 (1 diverged) | 90.00 ± - (90.00 … 90.00) † | 20.00 ± - (not yet at 10.00) † |" in high
    assert "| 2 | 90.50 ± 0.71 (90.00 … 91.00) | 15.50 ± 6.36 (not yet at 5.00) | 20.50 ± 0.71 |" in low
    assert low.endswith("| 2.00 ± 0.00 | 32 | 64 | 0.1 | 0 | 2 | iid |")
    assert high.endswith("† | 32 | 64 | 1e+06 | 0 | 2 | iid |")
    assert note.startswith("†")


def test_a_failed_run_does_not_block_the_others_and_is_tried_again(folder, call, trained):
    for _ in range(2):
        assert "a-seed0 has failed: the disk is full" in call(SIMULATED + "variants: {a: --trace, b: ''}")
    assert trained() == ["a-seed0", "b-seed0", "a-seed0"]
    assert [row["status"] for row in rows_in(folder)] == ["unfinished", "finished"]


def test_each_option_has_a_column_and_names_stay_text(folder, call, trained):
    variants = "variants: {'=a|*': '', b: --algorithm sgp, c: --algorithm sgp --tau=1}"
    assert call(SIMULATED + variants, "--jobs", "2") == ""
    rows = [(row["variant"], row["algorithm"], row["tau"]) for row in rows_in(folder)]
    assert rows == [("'=a|*", "lasgd", ""), ("b", "sgp", "0"), ("c", "sgp", "1")]
    assert r"| =a\|\* |" in (folder / "runs/s/results.md").read_text()


@pytest.mark.slow_except("settings.yaml-*")
@pytest.mark.parametrize(
    ("name", "old", "new", "words"),
    [
        ("s.yaml", "--epochs 2", "--epochs 3", "--epochs is not"),
        ("settings.yaml", "0.5", "0.6", "--momentum is not"),
        ("c.yaml", "0.1", "0.2", "the cluster is not"),
    ],
)
def test_changed_runs_are_refused_or_replaced(folder, call, trained, name, old, new, words):
    (folder / "settings.yaml").write_text("optimizer: {momentum: 0.5}")
    assert call(SIMULATED + "seeds: [0]") == ""
    assert call("cluster: c.yaml\noptions: --epochs 2 --model=mlp\nseeds: [0, 1]") == ""
    assert len(trained()) == 2
    (folder / name).write_text((folder / name).read_text().replace(old, new))
    text = (folder / "s.yaml").read_text()
    assert words in call(text)
    assert "is not among the chosen runs" in call(text, "--replace-changed", "--seeds", "1")
    assert call(text, "--replace-changed") == ""
    assert [row["status"] for row in rows_in(folder)] == ["finished", "finished"]


def test_a_run_that_was_resumed_by_hand_with_other_options_is_refused(folder, call, trained):
    assert call(SIMULATED) == ""
    (folder / "runs/s/default-seed0/settings.yaml").write_text("training: {epochs: 30}")
    assert "own settings.yaml is not the same" in call(SIMULATED)


def test_a_run_that_was_started_with_wire_dtype_counts_as_unchanged(folder, call, trained):
    text = "cluster: c.yaml\noptions: --compression bfloat16"
    assert call(text) == ""
    record = folder / "runs/s/default-seed0.json"
    record.write_text(record.read_text().replace("--compression", "--wire-dtype"))
    assert call(text) == ""
    assert len(trained()) == 1


def test_a_file_that_is_edited_during_the_sweep_stops_it(folder, call, trained, monkeypatch):
    editing = FAKE_TRAINER + "import os; os.utime('c.yaml', (1, 1))"
    monkeypatch.setattr(processes, "_PROGRAM", [sys.executable, "-S", "-c", editing])
    assert "c.yaml was changed during the sweep" in call(SIMULATED + "seeds: [0, 1]")
    assert len(trained()) == 1


def test_the_time_to_a_target_needs_all_seeds():
    rows = [{"seconds_to_target": 1.0}, {"seconds_to_target": None}]
    assert table.time_columns("Time", TOP_1, 90.0)[0].cell(rows) == "reached by 1 of 2"
    records = [
        {"kind": "evaluation", "perplexity": value, "epoch": epoch, "wall_seconds": 5.0 * epoch}
        for epoch, value in enumerate((None, 30, 20, 10), 1)
    ]
    lower = Metric("perplexity", "perplexity", higher_is_better=False)
    assert results.arrival_at(20, lower, records) == (15.0, 3, 10.0)


def test_a_difference_is_marked_if_the_baseline_has_diverged():
    rows = [
        {"group": "", "variant": variant, "seed": seed, "num_ranks": 2, "top1_percent": 90}
        for variant in "ab"
        for seed in (0, 1)
    ]
    rows[0] |= {"status": "diverged", "top1_percent": ""}
    assert table.cells(rows, table.headline_columns(rows, TOP_1, "a"))[2][4] == "0.00 †"


def test_a_small_loss_keeps_its_digits():
    loss = Metric("own_loss", "own loss", higher_is_better=False, form="{:.4g}")
    rows = [
        {"group": "", "variant": variant, "seed": seed, "num_ranks": 2, "own_loss": value + seed * 1e-4}
        for variant, value in (("a", 0.0012), ("b", 0.0015))
        for seed in range(2)
    ]
    *_, last = table.cells(rows, table.headline_columns(rows, loss, "a"))
    assert last[3].endswith("(0.0015 … 0.0016)")
    assert last[4].startswith("0.00030 [")


def test_a_mean_curve_has_the_seeds_mean_time_and_range():
    seeds = [np.array([[1, 2], [10, 20], [50, 90]]), np.array([[1, 2], [20, 40], [70, 80]])]
    assert curves.mean_curve(seeds).tolist() == [[1, 2], [15, 30], [60, 85], [50, 80], [70, 90]]


def test_names_and_values_are_read_as_people_write_them(folder):
    text = "cluster: c.yaml\noptions:\n  - --epochs 1\n  - --model\n  - mlp\ntarget: 90 %\nbaseline: None\n"
    plan = plan_of(
        text + "variants:\n  LASGD:\n  None: --compression none\n  0.10: --learning-rate 0.1", folder
    )
    assert [run.variant for run in plan.runs] == ["LASGD", "None", "0.10"]
    assert plan.runs[0].options == ("--epochs", "1", "--model", "mlp")
    assert (plan.target, plan.baseline) == (90, "None")


def test_the_table_says_if_the_runs_have_adapted_their_settings(folder, call, trained, capsys):
    assert call(SIMULATED + "grid: {num_ranks: [2, 16]}") == ""
    names = ("used_batch_size_per_rank", "used_global_batch_size", "used_learning_rate", "used_epochs")
    used = [[row[name] for name in names] for row in rows_in(folder)]
    assert used == [["32", "64", "0.025", "2.0"], ["16", "256", "0.1", "2.0"]]
    for shown in (capsys.readouterr().out, (folder / "runs/s/results.md").read_text()):
        assert "the runs differ in their batch per rank and peak learning rate, although" in shown
        assert "Peak learning rate" in shown


def test_differences_that_the_file_asks_for_get_no_warning(folder, call, trained):
    assert call(SIMULATED + "grid: {batch-size-per-rank: [8, 16], learning-rate: [0.1, 0.2]}") == ""
    assert "Warning" not in (folder / "runs/s/results.md").read_text()


@pytest.mark.parametrize(("where", "is_kept"), [("cluster: c.yaml", False), ("num_ranks: 2", True)])
def test_only_a_simulated_run_starts_again_and_a_resumed_one_is_marked(folder, call, trained, where, is_kept):
    assert call(where) == ""
    run = folder / "runs/s/default-seed0"
    (run / "summary.json").unlink()
    (run / "log.txt").write_text("2027-01-01 INFO resumed at epoch 1.00\n")
    assert call(where) == ""
    assert rows_in(folder)[0]["was_resumed"] == str(is_kept)
    assert ("| 1 (1 resumed) |" in (folder / "runs/s/results.md").read_text()) == is_kept


def test_the_summary_says_whether_a_run_was_resumed(folder, call, trained, monkeypatch):
    resumed = FAKE_TRAINER.replace("summary = {", 'summary = {"was_resumed": True, ')
    monkeypatch.setattr(processes, "_PROGRAM", [sys.executable, "-S", "-c", resumed])
    assert call(SIMULATED) == ""
    assert rows_in(folder)[0]["was_resumed"] == "True"


def test_a_run_that_another_job_trains_is_not_deleted(folder, call, trained):
    assert "has failed" in call(SIMULATED + "variants: {a: --trace}")
    run = folder / "runs/s/a-seed0"
    holding = "import fcntl; fcntl.lockf(lock := open('.lock', 'w'), fcntl.LOCK_EX); input('locked\\n')"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-S", "-c", holding], cwd=run, **pipes) as other:
        other.stdout.readline()
        assert "in use by another job" in call(SIMULATED + "variants: {a: --trace}")
        other.communicate(b"\n")
    assert (run / "settings.yaml").exists()


def test_a_discarded_run_is_gone_before_its_lock_is_released(folder, monkeypatch):
    (run,) = plan_of(SIMULATED, folder).runs
    run.path.mkdir(parents=True)
    existed_at_release = []

    @contextmanager
    def acquire(*_):
        yield
        existed_at_release.append(run.path.exists())

    monkeypatch.setattr(processes.run_lock, "acquire", acquire)
    processes.discard(run)
    assert existed_at_release == [False]
    assert not list(run.path.parent.iterdir())


def points_of(draw) -> list:
    """Returns the points of the first line in a figure."""
    return draw().axes[0].lines[0].get_xydata().tolist()


def test_the_figures_show_the_consensus_model_by_epochs_and_bytes(call, figures):
    assert call(SIMULATED) == ""
    assert points_of(figures["training_loss"]) == [[1, 3], [2, 1.5]]
    assert points_of(figures["workers_loss"]) == [[1, 1], [2, 0.5]]
    assert points_of(figures["consensus_distance"]) == [[1, 5]]
    assert points_of(figures["metric_by_bytes"]) == [[1, 45], [2, 90]]
    assert "time_to_target" not in figures


@pytest.mark.parametrize("variants", ["", "variants: {a: '', b: ''}"])
def test_the_time_to_a_target_is_drawn_against_the_slowness(call, figures, variants):
    assert call(SIMULATED + f"target: 90%\ngrid: {{straggler_slowness: [4, 1]}}\n{variants}") == ""
    assert points_of(figures["time_to_target"]) == [[1, 20], [4, 80]]


def test_a_straggler_keeps_the_clusters_step_time_and_jitter(folder):
    (folder / "c.yaml").write_text(CLUSTER + "step_jitter: 0.2\nrank_slowness: [2, 5]")
    (run,) = plan_of(SIMULATED + "straggler_slowness: 3", folder).runs
    emulation = simulate.parse(run.arguments[1:])[0].emulation
    assert (emulation.emulated_step_seconds, emulation.emulated_jitter) == (0.1, 0.2)
    assert emulation.emulated_rank_slowness == (2, 3)
    with pytest.raises(ValueError, match="needs steps that take time"):
        simulate.parse(["--num-workers", "2", "--straggler-slowness", "2"])


@pytest.mark.slow
def test_an_own_metric_has_a_column_and_a_figure_and_can_be_the_target(folder, call, figures):
    moons = (ROOT / "examples/own_model/moons.py").read_text()
    (folder / "mine.py").write_text(moons + "build_metrics = lambda: {'gap': (lambda _: 1, 'min')}")
    text = "cluster: c.yaml\noptions: --dataset mine.py\n"
    assert call(text) == ""
    assert "| gap |" in (folder / "runs/s/results.md").read_text()
    assert points_of(figures["own_gap"]) == [[1, 0.8], [2, 0.4]]
    for name in "own_gap.png", "own_diagram.png":
        (folder / "runs/s" / name).touch()
    assert call(text + "metric: Gap\ntarget: 0.5") == ""
    assert [path.name for path in folder.glob("runs/s/*.png")] == ["own_diagram.png"]  # That is the user's.
    assert rows_in(folder)[0]["seconds_to_target"] == "20.0"
    assert points_of(figures["metric"]) == [[1, 0.8], [2, 0.4]]
    assert "line 4: the target is in percent" in call(text + "metric: gap\ntarget: 5%")


def test_a_sweep_says_how_it_reads_an_edge_list(folder, call, trained, capsys):
    (folder / "edges").write_text("0 1\n1 2\n2 0\n")
    assert call("launcher: torchrun\nnum_ranks: 3\noptions: --algorithm sgp --graph edges") == ""
    assert capsys.readouterr().out.count("could also hold a directed graph") == 1


@pytest.mark.slow_except("time_to_target")
@pytest.mark.parametrize("name", ["time_to_target", "metric", "metric_by_bytes", "workers_loss"])
def test_a_figure_is_written_as_pdf_and_png_with_whole_labels(folder, call, figures, monkeypatch, name):
    group = "a condition with a name that is much longer than anyone should make it, but some will"
    variant = r"$\x$ and a variant whose name needs more than one line of the legend, even in a small font"
    assert (
        call(SIMULATED + f"target: 90\ngroups: {{'{group}': '', b: ''}}\nvariants: {{'{variant}': ''}}") == ""
    )
    monkeypatch.undo()
    drawn = []
    figure_style.save_figure(folder, name, lambda: drawn.append(figures[name]()) or drawn[0])
    assert b"/Type3" not in (folder / f"{name}.pdf").read_bytes()
    assert (folder / f"{name}.png").stat().st_size > 0
    (figure,) = drawn
    figure.draw_without_rendering()
    left, bottom, right, top = figure.get_tightbbox().extents
    assert 0 <= left < right <= figure.get_figwidth()
    assert 0 <= bottom < top <= figure.get_figheight()


@pytest.mark.slow
@pytest.mark.usefixtures("warm_runs")
def test_two_versions_of_a_plugin_and_a_diverging_run_really_train(folder, call):
    for name in ("one.py", "two.py"):
        shutil.copy(ROOT / "examples/own_algorithm/bmuf.py", folder / name)
    text = SIMULATED + "variants: {high: --learning-rate 1e6, a: --algorithm one.py, b: --algorithm two.py}"
    assert call(text) == ""
    rows = [(row["algorithm"], row["status"]) for row in rows_in(folder)]
    assert rows == [("lasgd", "diverged"), ("one.py", "finished"), ("two.py", "finished")]
    with (folder / "two.py").open("a") as file:
        file.write("CHANGED = True\n")
    assert "the file of --algorithm is not the same" in call(text)


@pytest.mark.slow
@pytest.mark.usefixtures("warm_runs")
@pytest.mark.parametrize(
    ("where", "number"),
    [
        ("cluster: c.yaml", signal.SIGINT),
        *((f"launcher: {name}", signal.SIGTERM) for name in ("mpirun", "horovodrun", "torchrun")),
    ],
)
def test_a_stopped_sweep_continues(folder, call, where, number):
    text = f"{where}\nnum_ranks: 2\noptions: --model mlp --epochs 40 --evaluate-every-epochs 2"
    (folder / "s.yaml").write_text(text)
    run = folder / "runs/s/default-seed0"
    job = Job([str(PUSHREDUCE), "sweep", "s.yaml"], folder, {}, folder / "output")
    metrics = run / "metrics.rank0.jsonl"
    job.wait_until(lambda: metrics.exists() and '"step"' in metrics.read_text().partition("\n")[2])
    os.killpg(job.pid, number)
    assert job.finish().exit_code == -number
    assert [row["status"] for row in rows_in(folder)] == ["unfinished"]
    assert "saved a checkpoint" in Path(f"{run}.log").read_text()
    assert call(text) == ""
    is_simulated = where.startswith("cluster")
    assert ("resumed at epoch" in Path(f"{run}.log").read_text()) != is_simulated
    (row,) = rows_in(folder)
    assert row["was_resumed"] == str(not is_simulated)
    if is_simulated:
        shutil.rmtree(run)
        assert call(text) == ""
        assert rows_in(folder) == [row]
    summary = read_summary(run)
    assert (summary["num_ranks"], round(summary["epochs"])) == (2, 40)
    assert float(row["used_learning_rate"]) == pytest.approx(summary["peak_learning_rate"])
