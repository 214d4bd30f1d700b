"""`train` at each worker's own pace uses every sample once per epoch, also across stops and changes of the cluster."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from small_loop import train
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.simulation.simulated_run import train_simulated
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.run import load
from pushreduce.workloads.images.synthetic import SyntheticImages

DATA = "--dataset synthetic --image-size 8 --num-synthetic-samples 400 --model mlp --batch-size-per-rank 4"
OWN = "--algorithm localsgd --outer whitened --local-steps 2 --num-fragments 2 --staleness 1 --pace own"
ONCE = Counter(range(400))


@pytest.fixture
def used(monkeypatch):
    """Counts how often each training image has been loaded."""
    counts, read = Counter(), SyntheticImages.__getitem__

    def counting(self, request):
        if request.words is not None:
            counts.update(self._indices[request.rows].tolist())
        return read(self, request)

    monkeypatch.setattr(SyntheticImages, "__getitem__", counting)
    return counts


def settings_of(options, tmp_path):
    return parse([*f"{DATA} {options}".split(), "--run-dir", str(tmp_path / "run")])


def first_is_fast(rank):
    return 4.0 if rank else 1.0


@pytest.mark.slow_except("--evaluate*")
@pytest.mark.parametrize(
    "options", ["", "--worker host", "--evaluate-every-epochs 0.3 --checkpoint-every-minutes 0.4"]
)
def test_a_fast_worker_does_more_of_each_epoch(options, used, tmp_path):
    ranks_per_host = 1 + ("host" in options)
    cluster = SimulatedCluster(1 + ranks_per_host, ranks_per_host=ranks_per_host, jitter=1.0)
    settings = settings_of(f"{OWN} --epochs 2 {options}", tmp_path)

    def take_time(loop, rank):
        if loop.model.training:  # Scoring also asks for a signal, but takes no simulated time.
            loop.clock.sleep(first_is_fast(rank // ranks_per_host))

    (_, fast), *_, (_, slow) = train(cluster, settings, stop_signal=take_time)
    assert used == ONCE + ONCE
    assert fast.algorithm.progress.samples == 800
    assert fast.num_steps > 3 * slow.num_steps


@pytest.mark.slow_except("sizes1")
@pytest.mark.parametrize("sizes", [(2, 2, 2), (3, 1, 2)])
def test_stops_and_other_numbers_of_ranks_neither_repeat_nor_skip_a_sample(sizes, used, tmp_path):
    settings = settings_of(f"{OWN} --epochs 1", tmp_path)
    for number, (size, stop_after) in enumerate(zip(sizes, (20, None, None), strict=True)):
        stops_at_once = (lambda *_: 15) if number == 1 else (lambda *_: None)
        results = train(
            SimulatedCluster(size),
            replace(settings, resume=number > 0),
            first_is_fast,
            stop_after,
            stops_at_once,
        )
        assert results[0][0] == (number == 2)
    assert used == ONCE


@pytest.mark.slow_except("21")
@pytest.mark.parametrize("stop_after", [7, 21, 30])
def test_another_batch_size_skips_no_sample_and_says_how_many_it_repeats(stop_after, used, tmp_path, caplog):
    settings = settings_of(f"{OWN} --epochs 1", tmp_path)
    train(SimulatedCluster(2), settings, first_is_fast, stop_after=stop_after)
    longer = replace(settings, resume=True, data=replace(settings.data, batch_size_per_rank=2))
    train(SimulatedCluster(2), longer, first_is_fast)
    num_repeated = sum(count - 1 for count in used.values())
    assert set(used) == set(ONCE)
    assert (f"so {num_repeated} images of this epoch are used again" in caplog.text) == (num_repeated > 0)


def test_streaming_makes_hosts_the_workers_and_balances_them_even_on_a_fast_link(tmp_path):
    options = "--algorithm streaming --epochs 2 --emulated-step-seconds 1 --emulated-rank-slowness 1 1 3 3"
    cluster = ClusterModel(2, 1e10, latency_seconds=1e-4, step_seconds=1.0, ranks_per_host=2)
    assert train_simulated(settings_of(options, tmp_path), cluster) == 0
    saved, run = load(tmp_path / "run" / "settings.yaml"), tmp_path / "run"
    assert (saved.worker, saved.of_algorithm.pace) == ("host", "own")
    *_, last = (each for each in read_records(run / "metrics.rank0.jsonl") if each["kind"] == "evaluation")
    fast, slow = last["hosts"]
    assert (fast["share_of_samples"], slow["share_of_samples"]) == pytest.approx((0.75, 0.25), abs=0.05)
    assert (fast["samples_per_second"], slow["samples_per_second"]) == pytest.approx((8, 8 / 3), rel=0.05)
    assert "  host 0: 8.00 images/s, 7" in (run / "log.txt").read_text()
    tags = EventAccumulator(str(run / "tensorboard")).Reload().Tags()["scalars"]
    assert "per host/percent of the work, host 1" in tags


@pytest.mark.parametrize(
    ("slowness", "given", "num_ranks"),
    [
        ("1 2 4 4", "", 1),
        pytest.param("1 1.4 1 3", "", 3, marks=pytest.mark.slow),
        pytest.param("1 1.4 1 1", "", 4, marks=pytest.mark.slow),
        pytest.param("1 2 4 4", "--lr-scaling-ranks 9", 4, marks=pytest.mark.slow),
    ],
)
def test_streaming_scales_the_rate_to_the_hosts_that_keep_up(slowness, given, num_ranks, tmp_path):
    options = f"--algorithm streaming --epochs 0.5 --schedule constant --emulated-step-seconds 1 {given}"
    settings = settings_of(f"{options} --emulated-rank-slowness {slowness}", tmp_path)
    cluster, run = ClusterModel(4, 1e5, latency_seconds=1e-4, step_seconds=1.0), tmp_path / "run"
    assert train_simulated(settings, cluster) == 0
    assert train_simulated(parse(["--resume", "--run-dir", str(run), "--epochs", "1"]), cluster) == 0
    steps = [each for each in read_records(run / "metrics.rank0.jsonl") if each["kind"] == "step"]
    assert steps[-1]["epoch"] > 0.5
    assert [each["learning_rate"] for each in steps] == pytest.approx(
        [0.1 * 4 * num_ranks / 256] * len(steps)
    )
    assert (f"scaled to {num_ranks} of the 4 ranks" in (run / "log.txt").read_text()) == (num_ranks < 4)
