"""With `--global-batch-size`, the ranks run the job of one machine, and divide each batch by their speeds."""

# ruff: noqa: F811  # The fixture `used` is imported.

from __future__ import annotations

import json
from collections import Counter
from dataclasses import replace
from itertools import product
from operator import mul
from statistics import fmean

import pytest
import torch
from divided_training import DividedTraining
from fake_device import CUDA, run_on_fake_gpus
from gpu_training import new_model
from hypothesis import given
from hypothesis import strategies as st
from slow_cases import slow
from small_loop import build, train
from test_shared_data import ONCE, used  # noqa: F401
from tiny_pretrained import save_chats, save_model
from torch import nn

from pushreduce import algorithms
from pushreduce.algorithms.allreduce.algorithm import AllReduceSGD
from pushreduce.algorithms.base.shares import Shares, Speed, divide, seconds_of_step
from pushreduce.communication.interface.agreement import AgreedError
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.simulation.simulated_run import train_simulated
from pushreduce.research.training.compute.emulated_compute import EmulatedCompute
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.run import load
from pushreduce.settings.section import SettingsError
from pushreduce.workloads.images.workload import ImageClassification

IMAGES = "--dataset synthetic --image-size 8 --num-synthetic-samples 400 --model mlp"
STREAMING = "--algorithm localsgd --outer whitened --local-steps 4 --num-fragments 4 --staleness 1"
FORECAST = "--algorithm pipesgd --forecast --compression 4bit:hadamard"


def settings_of(options, folder, slowness=""):
    step = "--emulated-step-seconds 1" * ("--emulated-step-seconds" not in options)
    emulation = f"{step} --emulated-rank-slowness {slowness}" * bool(slowness)
    return parse([*f"{options} {emulation}".split(), "--run-dir", str(folder / "run")])


def run(options, folder, slowness, ranks_per_host=1):
    """Returns the final weights, and each rank's step records."""
    settings, size = settings_of(options, folder, slowness), len(slowness.split())

    def body(communicator):
        loop = build(settings, communicator, folder)
        loop.run()
        return loop.run_directory

    directory = SimulatedCluster(size, ranks_per_host=ranks_per_host).run(body)[0]
    records = (read_records(directory.metrics(rank)) for rank in range(size))
    steps = [[each for each in its if each["kind"] == "step"] for its in records]
    return torch.load(directory.model_pt), steps


def parts_of(steps):
    return [tuple(each["num_samples"] for each in step) for step in zip(*steps, strict=True)]


@pytest.mark.slow
@given(
    st.integers(1, 9),
    st.lists(st.builds(Speed, st.floats(0.1, 10), st.floats(0, 5)), min_size=1, max_size=3).map(tuple),
)
def test_no_other_division_ends_sooner(num_rows, speeds):
    counts = divide(num_rows, speeds)
    others = (each for each in product(range(num_rows + 1), repeat=len(speeds)) if sum(each) == num_rows)
    assert sum(counts) == num_rows
    assert seconds_of_step(counts, speeds) == min(seconds_of_step(each, speeds) for each in others)
    in_pairs = divide(num_rows, speeds, 2)
    assert sum(in_pairs) == num_rows
    assert 1 not in in_pairs or num_rows == 1


@pytest.mark.parametrize(
    ("options", "slowness", "ranks_per_host", "last_parts"),
    [
        ("--algorithm allreduce --max-grad-norm 0.5", "1 3", 1, (12, 4)),
        slow(
            "--algorithm allreduce --optimizer adamw --base-lr 0.01 --ema-decay 0.9", "50 1 1", 1, (0, 8, 8)
        ),
        # With plain SGD, averaging the weights after every step is the same as averaging the gradients.
        *(
            slow(
                "--algorithm localsgd --outer nesterov --low-memory --outer-momentum 0 --local-steps 1 --no-nesterov "
                f"--momentum 0 --worker {worker}",
                *others,
            )
            for worker, *others in [
                ("process", "3 1 50", 1, (4, 12, 0)),
                ("host", "1 1 2 6", 2, (6, 6, 3, 1)),
            ]
        ),
    ],
)
def test_unequal_ranks_get_the_weights_of_one_machine(
    options, slowness, ranks_per_host, last_parts, tmp_path
):
    job = f"{IMAGES} {options} --dtype float64 --epochs 0.32"
    expected, _ = run(f"{job} --batch-size-per-rank 16", tmp_path / "alone", "1")
    divided = f"{job} --global-batch-size 16 --batch-size-per-rank 5"
    weights, steps = run(divided, tmp_path, slowness, ranks_per_host)
    assert parts_of(steps)[-1] == last_parts
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("packing", ["", "--packing"])
def test_chats_of_different_lengths_have_the_weights_that_they_have_on_one_machine(packing, tmp_path):
    model, data = save_model(tmp_path / "model"), save_chats(tmp_path / "chats.jsonl", 80)
    job = (
        f"--recipe fine-tune --model {model} --data-dir {data} --algorithm allreduce --dtype float64 --epochs 1 "
        f"--learning-rate 0.001 --warmup-steps 1 --max-grad-norm 0.1 --sequence-length 128 {packing}"
    )
    expected, _ = run(f"{job} --batch-size-per-rank 4 --accumulation-steps 2", tmp_path / "alone", "1")
    weights, steps = run(f"{job} --global-batch-size 8 --batch-size-per-rank 4", tmp_path, "1 3")
    assert parts_of(steps)[-1] == (6, 2)
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-6)  # The loss is computed in float32.


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["--algorithm allreduce", STREAMING, FORECAST])
def test_the_parts_follow_speeds_that_change_and_a_very_slow_rank_holds_up_nobody(
    algorithm, tmp_path, monkeypatch
):
    def pass_seconds(self, step):
        return 1.0 if self._rank == 0 else (1.0, 3.0, 40.0, 40.0, 1.0, 1.0, 1.0)[step // 50]

    monkeypatch.setattr(EmulatedCompute, "pass_seconds", pass_seconds)
    _, steps = run(
        f"{IMAGES} {algorithm} --global-batch-size 16 --epochs 14 --evaluate-every-epochs 5", tmp_path, "1 1"
    )
    parts = parts_of(steps)
    assert (set(parts[:50]), set(parts[70:100]), set(parts[-10:])) == ({(8, 8)}, {(12, 4)}, {(8, 8)})
    assert Counter(parts[120:200]) <= Counter({(16, 0): 80, (15, 1): 2})
    assert all(each["loss"] is None for each in steps[1] if not each["num_samples"])
    pooled = [each for each in read_records(tmp_path / "run/metrics.rank0.jsonl") if each["kind"] == "pooled"]
    shown = [each["loss"] for each in pooled if 16 * 150 < each["samples"] <= 16 * 200 and each["loss"]]
    assert fmean(shown) == pytest.approx(fmean(each["loss"] for each in steps[0][150:200]), rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "sizes"),
    [
        ("--algorithm allreduce", (3, 1, 2)),
        (STREAMING, (2, 3, 2)),
        ("--algorithm lasgd", (2, 2, 2)),
        (FORECAST, (3, 1, 2)),
        (FORECAST, (2, 2, 3)),
    ],
)
def test_stops_and_other_numbers_of_ranks_neither_repeat_nor_skip_a_sample(algorithm, sizes, used, tmp_path):
    options = f"{IMAGES} {algorithm} --global-batch-size 10 --batch-size-per-rank 3 --epochs 1"
    for number, (size, stop_after) in enumerate(zip(sizes, (11, 23, None), strict=True)):
        settings = replace(settings_of(options, tmp_path, " ".join("124"[:size])), resume=number > 0)
        (has_ended, loop), *_ = train(SimulatedCluster(size), settings, stop_after=stop_after)
        assert has_ended == (number == 2)
    assert used == ONCE
    assert loop.algorithm.progress.samples == 400


def test_other_ranks_continue_with_the_optimizer_state_and_the_moving_average(tmp_path):
    job = (
        f"{IMAGES} --algorithm allreduce --global-batch-size 16 --ema-decay 0.9 --dtype float64 --epochs 0.4"
    )
    expected, _ = run(job, tmp_path / "alone", "1")
    ((has_ended, _),) = train(SimulatedCluster(1), settings_of(job, tmp_path, "1"), stop_after=4)
    assert not has_ended
    weights, _ = run(f"{job} --resume", tmp_path, "1 2")
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize(("slowness", "shares"), [("1 3", [0.75, 0.25]), slow("1000 1 1", [0, 0.5, 0.5])])
def test_an_evaluation_is_divided_by_the_speeds_too(slowness, shares, tmp_path, monkeypatch):
    counts, score = Counter(), ImageClassification.score

    def counting(self, model, batch):
        counts[self._rank] += batch.num_samples
        return score(self, model, batch)

    def loss_in(folder):
        records = read_records(folder / "run" / "metrics.rank0.jsonl")
        return [each["validation_loss"] for each in records if each["kind"] == "evaluation"]

    job = f"{IMAGES} --algorithm allreduce --global-batch-size 16 --dtype float64 --epochs 0.2"
    run(job, tmp_path / "alone", "1")
    monkeypatch.setattr(ImageClassification, "score", counting)
    run(job, tmp_path, slowness)
    assert [counts[rank] / counts.total() for rank in range(len(shares))] == pytest.approx(shares, abs=0.02)
    assert counts[0] > 0
    assert loss_in(tmp_path) == pytest.approx(loss_in(tmp_path / "alone"), rel=1e-9)


@pytest.mark.slow
def test_a_rank_without_a_part_does_not_spoil_the_batch_statistics(tmp_path, monkeypatch):
    def build_model(self):
        return nn.Sequential(nn.Flatten(), nn.Linear(3 * 64, 16), nn.BatchNorm1d(16), nn.Linear(16, 10))

    monkeypatch.setattr(ImageClassification, "build_model", build_model)
    job = f"{IMAGES} --algorithm allreduce --global-batch-size 16 --epochs 2 --learning-rate 1e-9"
    (expected, _), (weights, steps) = run(job, tmp_path / "alone", "1"), run(job, tmp_path, "1 1000")
    assert set(parts_of(steps)[2:]) == {(16, 0)}
    torch.testing.assert_close(weights["2.running_var"], expected["2.running_var"], rtol=0.05, atol=0)
    resumed, _ = run(f"{job} --resume", tmp_path, "1 1000")  # It takes no step, and saves the model again.
    torch.testing.assert_close(resumed, weights)


@pytest.mark.slow
def test_a_rank_that_never_gets_a_part_takes_the_scaled_steps_too(tmp_path):
    job = f"{IMAGES} --algorithm allreduce --global-batch-size 1 --epochs 0.03 --autocast float16"
    (expected, _), (weights, _) = run(job, tmp_path / "alone", "1"), run(job, tmp_path, "1 1")
    torch.testing.assert_close(weights, expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "bits_per_second", "choice"),
    [
        ("forecast", 1e5, "--algorithm pipesgd --forecast --compression 4bit:hadamard`"),
        ("streaming", 2.4e4, "--algorithm localsgd"),
    ],
)
def test_a_trial_gives_the_settings_and_the_first_division(algorithm, bits_per_second, choice, tmp_path):
    options = "--global-batch-size 16 --batch-size-per-rank 4 --max-steps 60"
    log, summary = log_of(algorithm, options, tmp_path, bits_per_second)
    assert f"{algorithm} chose `{choice}" in log
    assert summary["wall_seconds"] / 60 < 0.9  # The fastest host alone needs one virtual second.
    first = next(
        each for each in read_records(tmp_path / "run" / "metrics.rank0.jsonl") if each["kind"] == "step"
    )
    assert first["num_samples"] == 12
    assert load(tmp_path / "run" / "settings.yaml").optimizer.global_batch_size == 16


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    ["--accumulation-steps 2", "--fsdp", "--trace"],
)
def test_options_that_cannot_divide_a_batch_are_refused(options, tmp_path):
    with pytest.raises(SettingsError, match="--global-batch-size"):
        settings_of(f"--global-batch-size 8 {options}", tmp_path)


@pytest.mark.slow
def test_an_algorithm_that_counts_all_ranks_equally_needs_a_part_for_each(tmp_path):
    settings = settings_of(f"{IMAGES} --algorithm sgp --global-batch-size 2", tmp_path)
    with pytest.raises(AgreedError, match="raise --global-batch-size to 3"):
        train_simulated(settings, ClusterModel(3, 1e9, latency_seconds=1e-3, step_seconds=1.0))


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", algorithms.specs())
def test_every_algorithm_uses_every_sample_once(algorithm, used, tmp_path):
    options = (
        f"{IMAGES} --algorithm {algorithm} --global-batch-size 10 --epochs 1 --evaluate-every-epochs 0.3"
    )
    # During a longer step, the ranks of P-Reduce that wait for it would form thousands of groups.
    _, steps = run(f"{options} --emulated-step-seconds 0.01", tmp_path, "1 1 3")
    assert used == ONCE
    assert [sum(each) for each in parts_of(steps)] == [10] * 40
    assert len({tuple(each["learning_rate"] for each in its) for its in steps}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["--algorithm allreduce", f"{STREAMING} --offload"])
def test_gpus_that_read_ahead_and_report_their_times_late_divide_the_batches_too(algorithm, tmp_path):
    settings = settings_of(
        f"{IMAGES} {algorithm} --global-batch-size 16 --batch-size-per-rank 5 --epochs 1", tmp_path
    )

    def body(communicator, gpu):
        loop = build(settings, communicator, tmp_path, CUDA)
        loss, sizes = loop.workload.loss, []

        def slow_loss(model, batch):
            gpu.compute((0.01, 0.03)[communicator.rank] * batch.num_samples)
            sizes.append(batch.num_samples)
            return loss(model, batch)

        loop.workload.loss = slow_loss
        loop.run()
        return sizes

    fast, slow_rank = run_on_fake_gpus(SimulatedCluster(2), body, copy_seconds=0.0)
    assert sum(fast + slow_rank) == 400
    assert max(fast + slow_rank) <= 5
    assert (fast[-30:], slow_rank[-10:]) == ([4] * 30, [4] * 10)


@pytest.mark.slow
def test_ranks_that_have_stopped_at_different_steps_skip_nothing_with_another_batch_size(
    used, tmp_path, caplog
):
    options = f"{IMAGES} --algorithm adpsgd --epochs 1"
    (_, fast), (_, slow_rank) = train(
        SimulatedCluster(2), settings_of(f"{options} --global-batch-size 8", tmp_path, "1 3"), stop_after=12
    )
    assert fast.num_steps > slow_rank.num_steps
    train(
        SimulatedCluster(2),
        replace(settings_of(f"{options} --global-batch-size 4", tmp_path, "1 3"), resume=True),
    )
    assert set(used) == set(ONCE)
    assert f"so {used.total() - 400} images of this epoch are used again" in caplog.text


@pytest.mark.slow
def test_a_rank_that_the_trial_has_found_too_slow_holds_up_no_step(tmp_path):
    options = f"{IMAGES} --algorithm forecast --global-batch-size 16 --max-steps 30"
    cluster = ClusterModel(2, 1e9, latency_seconds=1e-3, step_seconds=1.0, ranks_per_host=1)
    assert train_simulated(settings_of(options, tmp_path, "1000 1"), cluster) == 0
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["wall_seconds"] < 31  # It is virtual.


@pytest.mark.slow
def test_a_loader_that_draws_far_ahead_does_not_multiply_the_retries():
    def body(communicator):
        model = nn.Linear(1, 1)
        shares = Shares(AllReduceSGD(model, torch.optim.SGD(model.parameters()), communicator), 16)
        ahead, seconds_per_row, own = [shares.draw(16) for _ in range(32)], (1 / 16, 5.0), []
        for _ in range(900):
            ahead.append(shares.draw(16))
            counts = ahead.pop(0)
            communicator.clock.sleep(max(map(mul, counts, seconds_per_row, strict=False)))
            own.append(counts[communicator.rank])
            shares.add_times(own[-1], own[-1] * seconds_per_row[communicator.rank], 0.0)
            shares.end_step()
        shares.settle()
        return own

    assert 2 <= sum(SimulatedCluster(2).run(body)[1][40:]) <= 5


@pytest.mark.slow
def test_a_trainers_gpus_are_timed_also_after_a_pass_that_has_failed():
    def body(communicator, gpu):
        model, plain = new_model(gpu)
        training = DividedTraining(model, plain, communicator, 8, "auto")
        source, parts = training.divider, []

        def run_micro_batch(index):
            gpu.compute((0.1, 0.3)[communicator.rank])
            model(torch.randn(4, 16).to(CUDA)).square().mean().backward()
            parts[-1] += 1

        with pytest.raises(IndexError):
            source.accumulate(8, run_micro_batch)
        for _ in range(14):
            parts.append(0)
            plain.zero_grad()
            source.accumulate(8, run_micro_batch)
            plain.step()
        training.end()
        return parts[-1]

    assert run_on_fake_gpus(SimulatedCluster(2), body, copy_seconds=0.0) == [6, 2]


def log_of(algorithm, options, folder, bits_per_second, slowness="1 3", latency_seconds=1e-3):
    size = len(slowness.split())
    cluster = ClusterModel(
        size, bits_per_second, latency_seconds=latency_seconds, step_seconds=1.0, ranks_per_host=1
    )
    assert (
        train_simulated(settings_of(f"{IMAGES} --algorithm {algorithm} {options}", folder, slowness), cluster)
        == 0
    )
    return (folder / "run" / "log.txt").read_text(), json.loads((folder / "run" / "summary.json").read_text())


@pytest.mark.slow
@pytest.mark.parametrize(("slowness", "worker"), [("1 3", 0), ("3 1", 1)])
def test_the_fastest_host_computes_alone_if_the_link_is_too_slow_for_anything_else(
    slowness, worker, tmp_path
):
    options = "--global-batch-size 4 --epochs 6 --evaluate-every-epochs 6 --learning-rate 0.002"
    log, summary = log_of("auto", options, tmp_path, 1e3, slowness)
    assert f"--only-worker {worker}`" in log
    assert "updates away" not in log
    assert "For the other hosts to be useful, communication would have to take less than 250 ms" in log
    steps = [
        each
        for each in read_records(tmp_path / "run" / f"metrics.rank{worker}.jsonl")
        if each["kind"] == "step"
    ]
    assert [each["num_samples"] for each in steps[30:]] == [4] * 570
    assert sum(each["blocked_seconds"] for each in steps[30:]) < 1
    _, alone = log_of("auto", options, tmp_path / "alone", 1e9, "1")
    assert summary["validation_loss"] == pytest.approx(alone["validation_loss"], rel=0.1, abs=0.01)
    resumed = parse(f"--run-dir {tmp_path / 'run'} --resume --epochs 6.1 --emulated-rank-slowness 1".split())
    assert train_simulated(resumed, ClusterModel(1, 1e9, latency_seconds=1e-3, step_seconds=1.0)) == 0


@pytest.mark.slow
@pytest.mark.parametrize(("epochs", "takes_own_pace"), [(20, True), (2, False)])
def test_ranks_take_whole_batches_if_a_part_takes_as_long_and_the_run_is_long(
    epochs, takes_own_pace, used, tmp_path, monkeypatch
):
    spending = EmulatedCompute.spending
    monkeypatch.setattr(EmulatedCompute, "pass_seconds", lambda *_: 0.2)
    monkeypatch.setattr(EmulatedCompute, "spending", lambda self, step, share=1.0: spending(self, step))
    options = f"--global-batch-size 16 --batch-size-per-rank 16 --epochs {epochs} --evaluate-every-epochs 20"
    log, summary = log_of("streaming", options, tmp_path, 1e9, "1 1")
    assert ("Each rank takes whole batches" in log) == takes_own_pace
    assert min(used.values()) == epochs
    assert used.total() <= 400 * epochs + 2 * 3 * (8 + 16)  # The trial has its own batches.
    if takes_own_pace:
        assert summary["wall_seconds"] == pytest.approx(0.2 * 25 * epochs / 2, rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("recipe", ["fine-tune", "lora", "qlora"])
def test_a_recipe_has_a_global_batch_unless_an_option_is_about_each_ranks_own(recipe):
    def batch_with(options):
        return parse(f"--recipe {recipe} --data-dir x {options}".split()).optimizer.global_batch_size

    for options in ("", "--learning-rate 1e-4 --max-steps 9", "--algorithm auto --join a,b", "--no-trace"):
        assert batch_with(options) == 4
    for options in (
        "--batch-size-per-rank 8",
        "--accumulation-steps 2",
        f"{STREAMING} --pace own",
        "--trace",
    ):
        assert batch_with(options) is None
    assert batch_with("--global-batch-size 32 --batch-size-per-rank 8") == 32


@pytest.mark.slow
def test_the_rate_and_the_steps_of_a_recipe_do_not_depend_on_the_ranks(tmp_path):
    model, data = save_model(tmp_path / "model"), save_chats(tmp_path / "chats.jsonl", 60)

    def rates_on(size, options=""):
        folder = tmp_path / f"{size}{options}".replace(" ", "")
        words = f"--recipe lora --model {model} --data-dir {data} --run-dir {folder} --auto-resume {options}".split()
        cluster = ClusterModel(size, 1e9, latency_seconds=1e-3, step_seconds=1.0, ranks_per_host=1)
        assert train_simulated(parse(words), cluster) == 0
        assert parse(words).optimizer == load(folder / "settings.yaml").optimizer
        steps = [each for each in read_records(folder / "metrics.rank0.jsonl") if each["kind"] == "step"]
        return [each["learning_rate"] for each in steps], (folder / "log.txt").read_text()

    expected, _ = rates_on(1, "--batch-size-per-rank 4")
    assert rates_on(1)[0] == rates_on(3)[0] == expected
    rates, log = rates_on(5, "--algorithm auto")
    assert rates == expected
    assert "so that 1 of the ranks get none" in log
    assert "each rank takes its own batches, because 5 ranks cannot divide one of 4" in rates_on(5)[1]


@pytest.mark.slow
def test_the_buffers_of_an_idle_first_rank_are_not_those_of_the_model(tmp_path, monkeypatch):
    class Counting(nn.Flatten):
        def __init__(self):
            super().__init__()
            self.register_buffer("seen", torch.zeros(()))

        def forward(self, images):
            self.seen += self.training * len(images)
            return super().forward(images)

    monkeypatch.setattr(
        ImageClassification, "build_model", lambda _: nn.Sequential(Counting(), nn.Linear(192, 10))
    )
    weights, _ = run(
        f"{IMAGES} {STREAMING} --only-worker 1 --global-batch-size 4 --epochs 1", tmp_path, "1 1"
    )
    assert weights["0.seen"] == 400


@pytest.mark.slow
def test_a_job_that_gains_and_loses_ranks_keeps_the_weights_of_one_machine(tmp_path):
    job = (
        f"{IMAGES} --algorithm allreduce --global-batch-size 10 --epochs 1 --optimizer adamw --dtype float64"
    )
    expected, _ = run(job, tmp_path / "alone", "1")
    for number, (size, stop_after) in enumerate([(1, 11), (3, 23), (2, None)]):
        settings = replace(settings_of(job, tmp_path, " ".join("124"[:size])), resume=number > 0)
        (_, loop), *_ = train(SimulatedCluster(size), settings, stop_after=stop_after)
    torch.testing.assert_close(torch.load(loop.run_directory.model_pt), expected, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(("num_steps", "warns"), [(24, True), (300, False)])
def test_streaming_warns_if_a_job_is_too_short_for_its_local_steps(num_steps, warns, tmp_path):
    log, _ = log_of(
        "streaming",
        f"--global-batch-size 16 --max-steps {num_steps} --learning-rate 0.002",
        tmp_path,
        3500,
        "1 1",
    )
    assert "streaming chose `--algorithm localsgd" in log
    assert ("the fastest alone probably reaches the same loss sooner" in log) == warns


def test_a_slightly_slower_rank_gets_the_smallest_part_that_batch_norm_allows():
    assert divide(16, (Speed(1.0), Speed(1.25)), 8) == (8, 8)
    assert divide(16, (Speed(1.0), Speed(6.0)), 8) == (16, 0)


def test_the_fixed_costs_of_a_step_do_not_divide_an_evaluation():
    def body(communicator):
        model = nn.Linear(1, 1)
        shares = Shares(AllReduceSGD(model, torch.optim.SGD(model.parameters()), communicator), 1024)
        shares._agreed_speeds = (Speed(1e-3, 0.05), Speed(1e-3, 0.5))
        return shares.by_agreed_speeds(64)

    assert SimulatedCluster(2).run(body) == [(32, 32)] * 2
