"""Tests the predictions and the recommendation that must follow from the parameters of small clusters."""

from __future__ import annotations

import csv
import io
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from pushreduce.communication.simulated.cluster.model import ClusterModel, Uncertainty, load_cluster_model
from pushreduce.research.simulation import planning
from pushreduce.research.simulation.accuracy import Accuracies
from pushreduce.research.simulation.plan_view import CSV_FIELDS, draw, to_csv, to_markdown
from pushreduce.research.simulation.planning import (
    Interval,
    Prediction,
    baseline,
    compressed_variants,
    num_draws_of,
    predict,
    rank_counts,
    variants,
)
from pushreduce.research.training.settings.command_line import parse

MODEL = ClusterModel(
    num_hosts=8, link_bits_per_second=1e9, latency_seconds=50e-6, step_seconds=0.2, step_jitter=0.1
)
SIZES = [100_000] * 100
"""These parameters take 80 ms to send over the link."""


@pytest.fixture(autouse=True)
def short(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(planning, "NUM_WARM_UP", 5)
    monkeypatch.setattr(planning, "NUM_ITERATIONS", 25)
    monkeypatch.setattr(planning, "_MAX_DRAWS", 5)


def by_name(predictions: list[Prediction]) -> dict[str, Prediction]:
    return {each.variant.name: each for each in predictions}


@pytest.mark.parametrize(
    ("ranks_per_host", "counts"),
    [(1, [2, 4, 8, 16]), (4, [2, 4, 8, 16]), (3, [3, 6, 12]), (6, [3, 6, 12]), (32, [2, 4, 8, 16]), (17, [])],
)
def test_rank_counts_fill_whole_hosts_or_fit_in_one(ranks_per_host: int, counts: list[int]) -> None:
    assert rank_counts(replace(MODEL, ranks_per_host=ranks_per_host), 16) == counts


def test_draws_become_fewer_for_large_clusters_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    assert [num_draws_of(num_ranks) for num_ranks in (2, 64, 128, 1024)] == [20, 20, 10, 5]


def test_a_slow_link_makes_the_asynchronous_ones_win() -> None:
    of = by_name(predict(MODEL, SIZES, 8, seed=0))
    assert of["LASGD(1)"].speed_up.low > 1.05
    assert of["SGD-AR, no overlap"].speed_up.high < 1
    assert of["SGD-AR"].speed_up == Interval(1.0, 1.0, 1.0)
    assert of["LASGD(inf)"].exposed_seconds.value == pytest.approx(0.0, abs=1e-9)
    for each in of.values():
        for interval in (each.iteration_seconds, each.exposed_seconds, each.speed_up):
            assert interval.low <= interval.value <= interval.high
        total = each.exposed_seconds.value + MODEL.step_seconds
        assert each.iteration_seconds.value == pytest.approx(total, rel=0.05)


@pytest.mark.slow
def test_a_fast_link_leaves_nothing_to_gain() -> None:
    model = replace(MODEL, link_bits_per_second=1e13, latency_seconds=1e-7, step_jitter=0.0)
    predictions = predict(model, SIZES, 8, seed=0)
    for each in predictions:
        assert each.iteration_seconds.value == pytest.approx(0.2, rel=1e-3)


@pytest.mark.slow
def test_model_uncertainty_widens_the_prediction_interval() -> None:
    still = replace(MODEL, step_jitter=0.0)
    exact = by_name(predict(still, SIZES, 4, seed=0))
    for each in exact.values():
        assert each.iteration_seconds.high - each.iteration_seconds.low < 1e-9
    vague = replace(still, relative_uncertainty=Uncertainty(link_bits_per_second=0.3))
    of = by_name(predict(vague, SIZES, 4, seed=0))
    averaging = of["SGD-AR, no overlap"].iteration_seconds
    assert averaging.low < exact["SGD-AR, no overlap"].iteration_seconds.value < averaging.high
    # The link takes 120 of 320 ms and is 30 % uncertain. That gives about 11 %, times 1.5 for the small sample.
    assert 0.05 < averaging.high / averaging.value - 1 < 0.4
    hidden = of["LASGD(inf)"].iteration_seconds
    assert hidden.high - hidden.low < 1e-9


@pytest.mark.slow
def test_the_same_seed_predicts_the_same() -> None:
    assert predict(MODEL, SIZES, 4, seed=3) == predict(MODEL, SIZES, 4, seed=3)
    assert predict(MODEL, SIZES, 4, seed=3) != predict(MODEL, SIZES, 4, seed=4)


@pytest.mark.slow
def test_whole_hosts_are_workers_where_hosts_have_several_ranks() -> None:
    model = replace(MODEL, ranks_per_host=4, in_host_latency_seconds=0.001)
    assert not any(each.variant.worker_is_host for each in predict(model, SIZES, 4, seed=0))
    of = by_name(predict(model, SIZES, 16, seed=0))
    assert of["LASGD(1) of hosts"].exposed_seconds.value > 0.001
    # The four ranks of a host send one message per round, instead of four messages that share its link.
    assert of["SGP of hosts"].iteration_seconds.high < of["SGP"].iteration_seconds.low


def test_unbounded_local_steps_avoid_waiting_but_make_averages_rare() -> None:
    slow = replace(MODEL, link_bits_per_second=MODEL.link_bits_per_second / 300)
    predictions = predict(slow, SIZES, 4, seed=0)
    of = by_name(predictions)
    assert max(predictions, key=lambda each: each.speed_up.value).variant.name == "LASGD(inf)"
    assert of["LASGD(inf)"].local_steps > 6
    assert of["LASGD(5)"].local_steps <= 6
    assert of["OSGP(1)"].local_steps == of["SGD-AR"].local_steps == 1


@pytest.mark.parametrize("variant", [each for each in variants() if each.options], ids=lambda each: each.name)
def test_recommended_options_are_valid_training_options(variant: planning.Variant) -> None:
    settings = parse(variant.options.split())
    assert (settings.worker == "host") == variant.worker_is_host


def test_only_all_reduce_is_planned_with_a_factored_format_and_nothing_with_auto() -> None:
    assert [variant.name for variant in compressed_variants("3bit:factored")] == ["SGD-AR, 3bit:factored"]
    with pytest.raises(ValueError, match="auto chooses by timing real steps"):
        compressed_variants("auto")


@pytest.mark.parametrize("compression", ["float16", "bfloat16", "2bit:hadamard", "topk:0.03", "lowrank:8"])
def test_compressed_variants_are_valid_and_new(compression: str) -> None:
    found = compressed_variants(compression)
    for variant in found:
        parse(variant.options.split())
    names = [each.name for each in (*variants(), *found)]
    assert len(set(names)) == len(names)
    assert f"SGD-AR, {compression}" in names
    assert (f"SGP, {compression}" in names) == compression.endswith("float16")
    assert "Pipe-SGD(1), damped, lowrank:8" not in names  # It is listed as "rank 8", with its accuracy.


@pytest.mark.slow
def test_formats_without_a_measured_accuracy_are_shown() -> None:
    slow = replace(MODEL, link_bits_per_second=2e7)
    predictions = predict(slow, SIZES, 2, seed=0, compressions=["1bit"])
    assert by_name(predictions)["SGD-AR, 1bit"].speed_up.low > 5


def test_the_torch_backend_has_no_algorithms_that_need_locks() -> None:
    on_mpi, on_torch = (planning.variants_of(replace(MODEL, backend=name), 4) for name in ("mpi", "torch"))
    missing = {each.options.split()[1] for each in on_mpi if each not in on_torch}
    assert missing == {"adpsgd", "easgd", "parameter-server", "preduce"}


def test_names_and_programs_are_unique() -> None:
    assert len({each.name for each in variants()}) == len(variants())
    assert variants()[1] == baseline()


# Tables and plot


def test_tables_hold_every_prediction(tmp_path: Path) -> None:
    predictions = [*predict(MODEL, SIZES, 2, seed=0), *predict(MODEL, SIZES, 4, seed=0)]
    rows = list(csv.DictReader(io.StringIO(to_csv(predictions, Accuracies()))))
    assert list(rows[0]) == list(CSV_FIELDS)
    assert len(rows) == len(predictions)
    for row, each in zip(rows, predictions, strict=True):
        assert (row["algorithm"], int(row["num_ranks"])) == (each.variant.name, each.num_ranks)
        assert float(row["iteration_ms"]) == pytest.approx(1e3 * each.iteration_seconds.value, rel=1e-5)
        assert float(row["speed_up_high"]) == pytest.approx(each.speed_up.high, rel=1e-5)
    markdown = to_markdown(predictions, Accuracies())
    iterations, exposed, arithmetic, accuracies, speed_ups = (
        part.splitlines() for part in markdown.split("\n\n")[1::2]
    )
    assert len({line.count("|") for line in accuracies if line.startswith("|")}) == 1
    for table in (iterations, exposed, arithmetic, speed_ups):
        table_rows = [line for line in table if line.startswith("|")]
        assert len({line.count("|") for line in table_rows}) == 1
        assert [cell.strip() for cell in table_rows[0].split("|")[1:-1]] == ["ranks", "2", "4"]
        first_cells = [line.split("|")[1].strip() for line in table_rows]
        assert set(first_cells[2:]) == {each.variant.name for each in predictions}
    draw(predictions, Accuracies(), tmp_path / "plan.png", "title")
    assert (tmp_path / "plan.png").read_bytes().startswith(b"\x89PNG")


def test_the_example_cluster_file_loads() -> None:
    example = load_cluster_model(Path(__file__).parents[3] / "hostfiles" / "ten_gigabit.yaml")
    assert example.link_bits_per_second < 10e9
    assert np.isfinite(example.average_seconds(100_000_000, 8))
