"""A run whose ranks' states stay on their own disks sends no model for a checkpoint, and survives a lost disk."""

from __future__ import annotations

import shutil
from dataclasses import replace
from itertools import chain, islice

import pytest
import torch
from choices_of_auto import CHOICES
from small_loop import SETTINGS, build
from threaded_ranks import MemoryChannel

from pushreduce.communication.simulated.communicator import SimulatedCluster, SimulatedCommunicator
from pushreduce.compression.link_probe import Link
from pushreduce.research.training.replication.copy_policy import CopyPolicy
from pushreduce.research.training.replication.disks import Disks
from pushreduce.research.training.settings.command_line import with_algorithm

ISOLOCO = CHOICES["adam"][0].options


@pytest.fixture(autouse=True)
def _byte_channels(monkeypatch):
    monkeypatch.setattr(SimulatedCommunicator, "open_byte_channel", lambda self: MemoryChannel(self))


def settings_of(options, copies="never"):
    return replace(
        with_algorithm(SETTINGS, options),
        optimizer=replace(SETTINGS.optimizer, optimizer="adamw", base_lr=0.01, ema_decay=0.9),
        training=replace(SETTINGS.training, copy_rank_states=copies),
    )


def job(root, disks, settings, *, resume=False, stop_after=None):
    """Returns each rank's loop, and its state from before the first step and after the last."""

    def state_of(loop):
        return torch.utils._pytree.tree_map_only(
            torch.Tensor,
            torch.clone,
            {
                "model": loop.model.state_dict(),
                "optimizer": loop.optimizer.state_dict()["state"],
                "common": loop.algorithm.common_state(),
                "average": loop.moving_average.state_dict(),
                "batches": loop.batches.state_dict(),
                "samples": loop.algorithm.progress.samples,
            },
        )

    def body(communicator):
        loop = build(
            replace(settings, resume=resume),
            communicator,
            root / disks[communicator.rank],
            stop_signal=lambda: 15 if loop.num_steps == stop_after else None,
        )
        try:
            before = state_of(loop)
            assert loop.run() == (stop_after is None)
            communicator.barrier()
            return loop, before, state_of(loop)
        finally:
            loop.run_directory.replica.close()

    ranks_per_host = 2 if settings.worker == "host" else 1
    return zip(*SimulatedCluster(len(disks), ranks_per_host=ranks_per_host).run(body), strict=True)


def states_on(root, disk):
    return sorted(path.stem for path in max((root / disk / "run" / "checkpoints").iterdir()).glob("*.pt"))


def test_no_weights_cross_the_link_and_the_weights_are_stored_once_per_file(tmp_path):
    loops, _, _ = job(tmp_path, "ab", settings_of(ISOLOCO))
    num_bytes = 4 * loops[0].algorithm.parameters.num_elements
    assert [states_on(tmp_path, disk) for disk in "ab"] == [["consensus", "rank0"], ["consensus", "rank1"]]
    assert all(each.run_directory.replica.exchange.bytes_sent < num_bytes / 2 for each in loops)
    first, second = (torch.load(tmp_path / disk / "run" / "model.pt") for disk in "ab")
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    (path,) = (tmp_path / "b").rglob("rank1.pt")
    # These are the weights, two moments, the moving average, the outer momentum and the residual.
    assert 6 < path.stat().st_size / num_bytes < 6.5


def test_the_same_disks_resume_exactly(tmp_path):
    _, _, saved = job(tmp_path, "ab", settings_of(ISOLOCO), stop_after=8)
    _, resumed, _ = job(tmp_path, "ab", settings_of(ISOLOCO), resume=True)
    torch.testing.assert_close(resumed, saved, rtol=0, atol=0)


@pytest.mark.slow_except("options0-0", "*lasgd --compression 2bit-1")
@pytest.mark.parametrize(
    ("options", "lost"),
    [
        (ISOLOCO, 0),
        (ISOLOCO, 1),
        ("--algorithm allreduce --compression 2bit", 0),
        ("--algorithm sgp", 0),
        ("--algorithm lasgd --compression 2bit", 1),
    ],
)
def test_a_surviving_rank_stands_in_for_a_lost_one(tmp_path, caplog, options, lost):
    settings = settings_of(options)
    _, _, saved = job(tmp_path, "ab", settings, stop_after=8)
    shutil.rmtree(tmp_path / "ab"[lost])
    (path,) = tmp_path.rglob("consensus.pt")
    consensus = torch.load(path)
    _, resumed, _ = job(tmp_path, "ab", settings, resume=True)
    assert f"no disk has the state of rank {lost}" in caplog.text
    for rank in range(2):
        expected = saved[1 - lost] | {"model": consensus, "batches": saved[rank]["batches"]}
        torch.testing.assert_close(resumed[rank], expected, rtol=0, atol=0)


def test_other_ranks_take_the_optimizer_state_from_any_disk(tmp_path):
    settings = settings_of("--algorithm lasgd")
    _, _, saved = job(tmp_path, "ab", settings, stop_after=8)
    _, resumed, _ = job(tmp_path, "cbd", settings, resume=True)
    for state in resumed:
        torch.testing.assert_close(state["optimizer"], saved[1]["optimizer"], rtol=0, atol=0)


def test_other_ranks_pass_over_a_stray_copy_of_a_state(tmp_path):
    settings = settings_of("--algorithm lasgd")
    _, _, saved = job(tmp_path, "aab", settings, stop_after=8)
    folder = max((tmp_path / "a" / "run" / "checkpoints").iterdir())
    shutil.copy(folder / "rank1.pt", folder / "rank0.from-b.pt")
    _, (resumed, _), _ = job(tmp_path, "ab", settings, resume=True)
    torch.testing.assert_close(resumed["optimizer"], saved[0]["optimizer"], rtol=0, atol=0)


def test_other_ranks_continue_with_the_samples_that_the_epoch_has_left(tmp_path, caplog):
    settings = settings_of("--algorithm allreduce")
    settings = replace(settings, images=replace(settings.images, num_synthetic_samples=400))
    images = []
    for disks, stop_after in [("ab", 5), ("abc", 7), ("abc", 9), ("ab", 11), ("abcd", None)]:
        loops, before, after = job(tmp_path, disks, settings, resume=bool(images), stop_after=stop_after)
        for loop, start, end in zip(loops, before, after, strict=True):
            batches = loop.workload.train_batches()
            batches.load_state_dict(start["batches"])
            count = (
                min(end["batches"]["position"], min(loop.workload.shard_sizes)) - start["batches"]["position"]
            )
            images += islice(chain.from_iterable(batch.inputs for batch in batches), count)
    distinct = {image.numpy().tobytes() for image in images}
    assert len(images) == len(distinct) == loops[0].workload.num_train_samples
    assert "drawn anew" not in caplog.text


def test_other_ranks_continue_the_stream_of_reshuffled_shards(tmp_path, caplog):
    settings = settings_of("--algorithm allreduce --shards reshuffled")
    rows = []
    for disks, stop_after in [("ab", 3), ("abc", 5), ("abc", 7)]:
        loops, before, after = job(tmp_path, disks, settings, resume=bool(rows), stop_after=stop_after)
        orders = [loop.workload.train_batches().order for loop in loops]
        (first,) = {order.resume(state["batches"]) for order, state in zip(orders, before, strict=True)}
        for position in range(first, after[0]["batches"]["position"], orders[0].stride):
            rows += [order.request(position).rows.tolist() for order in orders]
    whole = loops[0].workload.whole_stream().batches.order
    assert len(rows) > 6
    assert rows == [whole.request(number * whole.stride).rows.tolist() for number in range(len(rows))]
    assert "drawn anew" not in caplog.text


def test_a_warm_up_does_not_begin_again_with_different_optimizer_states(tmp_path):
    settings = settings_of(f"{ISOLOCO} --allreduce-warmup-steps 2")
    job(tmp_path, "abc", settings, stop_after=8)
    shutil.rmtree(tmp_path / "c")
    _, _, ends = job(tmp_path, "abc", settings, resume=True)
    torch.testing.assert_close(ends[1]["model"], ends[0]["model"], rtol=0, atol=0)


def test_the_first_rank_of_a_host_stands_in_for_that_of_a_lost_host(tmp_path):
    settings = replace(settings_of(ISOLOCO), worker="host")
    _, _, saved = job(tmp_path, "aabb", settings, stop_after=6)
    shutil.rmtree(tmp_path / "a")
    _, resumed, _ = job(tmp_path, "aabb", settings, resume=True)
    assert saved[2]["optimizer"]
    for rank, other in enumerate([2, 3, 2, 3]):
        for part in ("optimizer", "common"):
            torch.testing.assert_close(resumed[rank][part], saved[other][part], rtol=0, atol=0)


def test_a_run_does_not_go_back_to_an_older_checkpoint_that_has_copies(tmp_path):
    job(tmp_path, "ab", settings_of(ISOLOCO, "always"), stop_after=4)
    assert states_on(tmp_path, "a") == ["consensus", "rank0", "rank1"]
    _, _, saved = job(tmp_path, "ab", settings_of(ISOLOCO), resume=True, stop_after=16)
    shutil.rmtree(tmp_path / "b")
    _, resumed, _ = job(tmp_path, "ab", settings_of(ISOLOCO), resume=True)
    assert resumed[0]["samples"] == saved[0]["samples"]


def test_a_returning_host_does_not_take_the_run_back_to_its_last_checkpoint(tmp_path):
    job(tmp_path, "ab", settings_of(ISOLOCO), stop_after=4)
    _, _, saved = job(tmp_path, "ac", settings_of(ISOLOCO), resume=True, stop_after=16)
    _, resumed, _ = job(tmp_path, "ab", settings_of(ISOLOCO), resume=True)
    assert resumed[0]["samples"] == saved[0]["samples"]


@pytest.mark.parametrize(
    ("mode", "megabytes", "bits_per_second", "interval_seconds", "expected"),
    [
        ("auto", 1, 1e6, 1, True),
        ("auto", 20, 1e9, 1, True),
        ("auto", 20, 1e7, 100, False),
        ("auto", 20, 1e7, 1000, True),
        ("always", 20, 1e6, 1, True),
        ("never", 1, 1e9, 1000, False),
    ],
)
def test_states_are_copied_where_that_is_cheap(mode, megabytes, bits_per_second, interval_seconds, expected):
    def body(communicator):
        policy = CopyPolicy(mode, communicator, Disks([0, 1], "ab"), torch.device("cpu"))
        policy.link = Link(0.0, 32 / bits_per_second)
        communicator.clock.sleep(interval_seconds)
        weights = torch.empty(250_000 * megabytes)
        return policy.copies({"model": {"weight": weights}, "algorithm": {"outer_weights": weights}})

    assert SimulatedCluster(2).run(body) == [expected] * 2


@pytest.mark.parametrize(
    ("link", "expected"),
    [(None, False), (Link(0.0, 1e-6), False), (Link(0.0, 1e-8), True)],
)
def test_a_stopping_run_starts_no_copy_that_it_may_not_finish(link, expected):
    def body(communicator):
        policy = CopyPolicy("auto", communicator, Disks([0, 1], "ab"), torch.device("cpu"))
        policy.link, policy.is_hurried = link, True
        communicator.clock.sleep(1800)
        return policy.copies({"weights": torch.empty(5_000_000)})

    assert SimulatedCluster(2).run(body) == [expected] * 2
