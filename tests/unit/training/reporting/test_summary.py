"""Tests the summary on synthetic runs whose numbers are known."""

import io
import json
import random
from pathlib import Path

import pytest
from declared import FIRST_RECORD

from pushreduce.research.training.reporting.metrics import Record
from pushreduce.research.training.reporting.pooling import PHASES
from pushreduce.research.training.reporting.summary import (
    MAX_WARM_UP_STEPS,
    print_summary,
    read_summary,
    summarise,
    write_summary,
)

SETTLED = {
    "loading": 0.002,
    "compute": 0.048,
    "local_update": 0.004,
    "communication": 0.006,
    "blocked": 0.030,
}
ITERATION_SECONDS = 0.1  # 0.01 more than its phases


def make_run(num_steps: int, slow_steps: int = 0, evaluate_every: int | None = None) -> list[Record]:
    """Returns the records of steps of 128 samples that take ITERATION_SECONDS, or ten times that at first."""
    records: list[Record] = [FIRST_RECORD]
    wall_seconds = 0.0
    for step in range(1, num_steps + 1):
        slower = 10 if step <= slow_steps else 1
        wall_seconds += slower * ITERATION_SECONDS
        phases = {f"{name}_seconds": slower * seconds for name, seconds in SETTLED.items()}
        when = {"step": step, "samples": 128 * step, "epoch": step / 10, "wall_seconds": wall_seconds}
        sums = {
            "num_steps": 1,
            "num_samples": 128,
            "seconds": slower * ITERATION_SECONDS,
            "bytes_on_wire": 1000,
        }
        records.append({"kind": "step", **when, "loss": 1.0, **phases})
        records.append({"kind": "pooled", **when, "loss": 1 / step, **phases, **sums})
        if evaluate_every and step % evaluate_every == 0:
            results = {"top1_percent": float(step), "validation_loss": 1 / step}
            distances = {"consensus_distance": 2 / step, "consensus_distance_updates": 40 / step}
            records.append({"kind": "evaluation", **when, **results, **distances})
    return records


def of_kind(kind: str, records: list[Record]) -> list[Record]:
    return [record for record in records if record["kind"] == kind]


def test_warm_up_and_evaluations_are_outside_the_times() -> None:
    summary = summarise(make_run(400, slow_steps=MAX_WARM_UP_STEPS, evaluate_every=10))
    assert summary["warm_up_steps"] == MAX_WARM_UP_STEPS
    assert summary["iteration_ms_median"] == pytest.approx(1000 * ITERATION_SECONDS)
    assert summary["iteration_ms_mean"] == pytest.approx(1000 * ITERATION_SECONDS)
    for phase, seconds in SETTLED.items():
        assert summary[f"{phase}_ms_median"] == pytest.approx(1000 * seconds)
        assert summary[f"{phase}_ms_mean"] == pytest.approx(1000 * seconds)
    assert summary["samples_per_second"] == pytest.approx(128 / ITERATION_SECONDS)
    assert summary["loading_percent"] == pytest.approx(2)


def test_checkpoint_pauses_are_summed_and_excluded_from_other_times() -> None:
    records = make_run(40, evaluate_every=20)
    pause = {**records[-1], "kind": "checkpoint", "pause_seconds": 0.25}
    summary = summarise([*records[:42], pause, *records[42:], pause])
    assert (summary.pop("num_checkpoints"), summary.pop("checkpoint_seconds")) == (2, 0.5)
    for key, value in summary.items():
        assert summarise(records)[key] == (pytest.approx(value) if isinstance(value, float) else value)


def test_throughput_is_reported_separately_for_the_first_epoch() -> None:
    records = make_run(30)  # ten steps per epoch
    for record in of_kind("pooled", records)[:10]:
        record["seconds"] *= 2
    summary = summarise(records)
    assert summary["samples_per_second_first_epoch"] == pytest.approx(64 / ITERATION_SECONDS)
    assert summary["samples_per_second_later"] == pytest.approx(128 / ITERATION_SECONDS)
    assert summarise(records[:8])["samples_per_second_later"] is None


def test_results_are_those_of_the_last_evaluation_and_totals_those_of_the_last_record() -> None:
    records = make_run(40, evaluate_every=20)
    summary = summarise(records)
    assert (summary["top1_percent"], summary["validation_loss"], summary["consensus_distance"]) == (
        40,
        1 / 40,
        0.05,
    )
    assert summary["headline"] == {"name": "top1_percent", "value": 40, "higher_is_better": True}
    assert summary["training_loss"] == pytest.approx(sum(1 / step for step in range(31, 41)) / 10)
    assert summary["bytes_sent_per_worker"] == 40_000
    assert summary["wall_seconds"] == records[-1]["wall_seconds"]
    assert (summary["samples"], summary["epochs"], summary["steps_per_rank"]) == (128 * 40, 4, [40])


def test_the_mean_consensus_distance_leaves_out_the_evaluation_after_the_drain() -> None:
    summary = summarise(make_run(60, evaluate_every=20))
    assert summary["consensus_distance_mean"] == pytest.approx((0.1 + 0.05) / 2)
    assert summary["consensus_distance_updates_mean"] == pytest.approx(1.5)
    assert summarise(make_run(20, evaluate_every=20))["consensus_distance_mean"] == 0.1


def test_rare_waiting_shows_in_the_mean_and_means_add_up() -> None:
    random.seed(1)
    records = make_run(1000)
    for record in records[1:]:
        record["blocked_seconds"] = 0.05 if random.random() < 0.2 else 0.0
    summary = summarise(records)
    assert summary["blocked_ms_median"] == 0
    assert summary["blocked_ms_mean"] == pytest.approx(10, rel=0.2)
    phases = sum(summary[f"{phase}_ms_mean"] for phase in PHASES)
    assert summary["iteration_ms_mean"] >= phases


def test_medians_are_taken_over_all_ranks() -> None:
    fast, slow = make_run(100), make_run(100)
    for record in slow[1:]:
        record["compute_seconds"] *= 3
    summary = summarise(fast, [slow])
    assert summary["compute_ms_median"] == pytest.approx(1000 * 2 * SETTLED["compute"])
    assert summary["steps_per_rank"] == [100, 100]


@pytest.mark.parametrize("num_steps", [0, 1, 2, 3])
def test_a_run_too_short_to_measure_has_a_summary(num_steps: int) -> None:
    summary = summarise(make_run(num_steps))
    assert (summary["iteration_ms_median"] is None) == (num_steps < 2)
    assert summary["top1_percent"] is None
    print_summary(summary, io.StringIO())


def test_facts_take_precedence_and_the_file_reads_back(tmp_path: Path) -> None:
    summary = summarise(make_run(40), algorithm="lasgd", num_ranks=4, num_workers=4, steps_per_rank=[40, 41])
    assert summary["steps_per_rank"] == [40, 41]
    write_summary(tmp_path / "summary.json", summary)
    assert read_summary(tmp_path) == summary
    assert [path.name for path in tmp_path.iterdir()] == ["summary.json"]
    promised = (
        "algorithm num_ranks num_workers top1_percent iteration_ms_median compute_ms_median "
        "blocked_ms_median samples_per_second consensus_distance wall_seconds"
    )
    assert set(promised.split()) <= set(json.loads((tmp_path / "summary.json").read_text()))


def test_a_run_without_a_summary_has_not_finished(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="has not finished"):
        read_summary(tmp_path)
    (tmp_path / "summary.json").write_text('{"algorithm": ')
    with pytest.raises(ValueError, match="not JSON"):
        read_summary(tmp_path)
    for content in ("[]", "{}", '{"declared": 1}', '{"declared": {"metrics": 3}}'):
        (tmp_path / "summary.json").write_text(content)
        with pytest.raises(ValueError, match=r"not the summary of a run|metadata is invalid"):
            read_summary(tmp_path)


@pytest.mark.parametrize(
    ("num_warm_up", "ending"), [(0, "."), (1, " and the first step."), (3, " and the first 3 steps.")]
)
def test_the_footnote_counts_the_warm_up_steps(num_warm_up: int, ending: str) -> None:
    stream = io.StringIO()
    print_summary({**summarise(make_run(10)), "warm_up_steps": num_warm_up}, stream)
    assert f"These times exclude evaluations{ending}\n" in stream.getvalue()
