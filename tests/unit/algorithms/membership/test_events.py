"""Events that must cost a job under `auto` neither time nor work. All times are virtual."""

import math
from dataclasses import dataclass, field
from functools import partial

import pytest
import torch
from torch import nn

from experiments.slow_links.host_network import SimulatedHosts
from pushreduce import DistributedOptimizer, SharedBatchSampler
from pushreduce.algorithms.worker.membership import host
from pushreduce.algorithms.worker.membership.recovery import transfers
from pushreduce.communication.interface.errors import JoinError

WIDTH = 256
MODEL_BYTES = 6 * WIDTH * WIDTH
SLOW = MODEL_BYTES / 160
"""On such a link, a round takes more than 20 steps, and the model 160 s."""


@dataclass
class Start:
    label: str
    at: float = 0.0
    step_seconds: float = 0.15
    bytes_per_second: float = math.inf
    factor: object = lambda step, batch: 1.0
    """It scales the gradient."""
    rate: object = lambda step: 0.03
    times: list = field(default_factory=list)
    batches: list = field(default_factory=list)
    lines: list = field(default_factory=list)

    def speed(self, begin, end):
        return sum(begin < each <= end for each in self.times) * self.step_seconds / (end - begin)

    def said(self, text):
        return [time for time, line in self.lines if text in line]


@pytest.fixture
def run(monkeypatch, tmp_path):
    monkeypatch.setattr(transfers, "_SLICE_BYTES", (1 << 10, 1 << 22))

    def train(starts, num_batches, listed, events=(), width=WIDTH, relay=None):
        world = SimulatedHosts([each.label for each in starts], list(listed), relay=relay)
        monkeypatch.setattr(host, "connect", lambda _: world.hosts[world.scheduler.running_rank()])
        for time, kind, whom, seconds in events:
            if kind == "kill":
                world.scheduler.at(time, partial(world.kill, world.hosts[whom], is_silent=seconds))
            else:
                world.scheduler.at(time, partial(getattr(world, kind), whom, seconds))
        targets = torch.randn(7, width, width, generator=torch.Generator().manual_seed(0)) / 10 + 1

        def script(communicator, network):
            start = starts[world.hosts.index(network)]
            network.bytes_per_second = start.bytes_per_second
            network.sleep(start.at)
            model = nn.ParameterList([torch.zeros(width, width)])
            plain = torch.optim.SGD(model.parameters(), 0.03, momentum=0.5)
            optimizer = DistributedOptimizer(plain, model, "auto", join=listed, communicator=communicator)
            start.leader = leader = optimizer.state_keeper.worker.live_leader
            leader.folder = tmp_path / start.label
            leader.announce = lambda line: start.lines.append((network.now(), line))
            for (batch,) in SharedBatchSampler(range(num_batches), 1, optimizer, epochs=1, shuffle=False):
                model[0].grad = (model[0].detach() - targets[batch % 7]) * start.factor(
                    len(start.times), batch
                )
                plain.param_groups[0]["lr"] = start.rate(len(start.times))
                network.sleep(start.step_seconds)
                optimizer.step(num_samples=1)
                start.times.append(network.now())
                start.batches.append(batch)
                assert network.now() < 3000, "the job does not end"
            optimizer.finish()
            start.weights, start.samples, start.ended_at = (
                model[0].detach(),
                optimizer.global_samples,
                network.now(),
            )
            optimizer.close()

        world.run(script)

    return train


def assert_one_good_model(starts, num_samples):
    assert all(torch.equal(starts[0].weights, each.weights) for each in starts)
    assert {each.samples for each in starts} == {num_samples}
    assert (starts[0].weights - 1).abs().mean() < 0.8  # Short runs still oscillate.


@pytest.mark.slow
@pytest.mark.parametrize("healthy", ["a", "ab"])
def test_a_host_with_a_slow_link_costs_the_others_no_speed(run, healthy):
    starts = [*map(Start, healthy), slow := Start("s", at=20, bytes_per_second=SLOW)]
    run(starts, num_batches := 3000 * len(healthy) + 1000, healthy)
    assert_one_good_model(starts, num_batches)
    (joined,) = slow.said("has received the model")
    assert 180 < joined < 330
    for each in starts[:-1]:
        assert min(each.speed(20, joined), each.speed(joined, joined + 100)) > 0.95
    assert slow.speed(joined + 40, joined + 120) > 0.9
    times = starts[0].said(
        "a and b also average among themselves"
    )  # Once during the transfer, and once after it.
    assert [each > joined for each in times] == [False, True] * (healthy == "ab")


@pytest.mark.slow
@pytest.mark.parametrize("labels", ["as", "sa"])
def test_a_joiner_fetches_the_model_over_the_fast_link(run, labels):
    starts = [
        Start(each, step_seconds=0.5, bytes_per_second=SLOW if each == "s" else math.inf) for each in labels
    ]
    run([*starts, late := Start("b", at=30, step_seconds=0.5)], 500, labels)
    assert late.said("has received the model")[0] < 30 + 40  # The slow host would need 160 s.


@pytest.mark.slow
@pytest.mark.parametrize("factor", [1e8, 1e30])
def test_a_huge_change_does_not_spread_in_a_group(run, factor):
    huge = Start("b", factor=lambda step, _: factor if step == 250 else 1.0)
    run(starts := [Start("a"), huge, Start("s", bytes_per_second=SLOW)], 1800, "abs")
    assert_one_good_model(starts, 1800)
    assert starts[0].said("also average among themselves")[0] < huge.times[250]
    assert [each.leader.rejections.count for each in starts] == [0, 1, 0]


@pytest.mark.slow
def test_a_transfer_goes_on_after_each_interruption_and_stalls_nobody(run):
    starts = [healthy := Start("a"), flaky := Start("s", at=20, step_seconds=0.05, bytes_per_second=3 * SLOW)]
    run(starts, 4500, "a", [(time, "cut", "s", 12) for time in range(40, 250, 40)])
    assert_one_good_model(starts, 4500)
    joined = flaky.said("has received the model")[0]
    assert joined < 200  # The model needs 53 s, and the link never holds for more than 28.
    assert min(healthy.speed(20, joined), healthy.speed(joined, joined + 100)) > 0.95


@pytest.mark.slow_except("ab")
@pytest.mark.parametrize("listed", ["ab", "abc"])
def test_a_host_that_was_cut_off_fetches_only_the_rounds_that_it_has_missed(run, listed, tmp_path):
    starts = [
        Start(each, step_seconds=0.5 + (each == "b") / 10, bytes_per_second=6 * SLOW) for each in listed
    ]
    run(starts, 150 * len(listed), listed, [(20, "cut", "b", 10)])
    assert_one_good_model(starts, 150 * len(listed))
    assert starts[1].said("has received the model")[0] < 30 + 160 / 6 / 2
    assert [each.leader.num_dropped_samples > 0 for each in starts] == [each == "b" for each in listed]
    assert not any(each.said("has split") for each in starts)
    (replaced,) = tmp_path.glob("*/*")  # Only the losing side has a model that the job lacks.
    assert replaced.parent.name == "b"
    assert starts[1].said(f"is kept in {replaced}")
    kept = torch.load(replaced)["0"]
    assert kept.any()
    assert not kept.equal(starts[1].weights)


@pytest.mark.slow_except("True-0")
@pytest.mark.parametrize("lateness", [0, 6])
@pytest.mark.parametrize("is_silent", [True, False])
def test_hosts_behind_routers_keep_their_steps_while_the_relay_starts_again(run, is_silent, lateness):
    starts = [Start(each, step_seconds=seconds) for each, seconds in zip("abc", (2, 1.5, 3), strict=True)]
    starts.append(Start("a", at=350, step_seconds=2))
    events = [(200, "kill", 0, is_silent), (340, "cut", "c", 10 + lateness)]
    run(starts, 600, "a", events, width=8, relay="a")
    assert_one_good_model(starts[1:], 600)
    for each in starts[1:3]:
        assert each.leader.num_dropped_samples == 0
        assert each.speed(200, 380) > 0.95
        assert len(each.said("puts off its rounds")) == 1
        assert not each.said("only one side's steps")


@pytest.mark.slow
@pytest.mark.parametrize(("labels", "lateness"), [("abc", 3), ("abcde", 20)])
def test_nobody_loses_steps_if_the_relay_is_cut_off_and_the_others_return_one_by_one(run, labels, lateness):
    starts = [Start(each, step_seconds=1) for each in labels]
    events = [(150, "cut", "a", 70), *((200, "cut", each, 20 + lateness) for each in labels[2:])]
    run(starts, 320 * len(labels), "a", events, width=8, relay="a")
    assert_one_good_model(starts, 320 * len(labels))
    assert not any(each.leader.num_dropped_samples for each in starts)


@pytest.mark.slow
def test_hosts_behind_routers_finish_alone_if_the_relay_never_returns(run):
    starts = [Start(each, step_seconds=1) for each in "abc"]
    run(starts, 600, "a", [(60, "kill", 0, True)], width=8, relay="a")
    for each in starts[1:]:
        assert_one_good_model([each], 600)
        assert each.speed(60, 400) > 0.95
        assert len(each.said("only one side's steps")) == len(each.said("the job has split")) == 1


@pytest.mark.slow
def test_the_rounds_do_not_get_longer_with_every_host_that_is_lost(run):
    starts = [Start(each, step_seconds=2) for each in "abcde"]
    run(starts, 600, "abcde", [(40 * index, "kill", index, True) for index in (2, 3, 4)], width=8)
    assert starts[0].leader.ledger.round > 0.7 * starts[0].ended_at / 2


def test_a_host_that_comes_near_the_end_takes_over_batches(run):
    starts = [first := Start("a", step_seconds=3), late := Start("b", at=760, step_seconds=1)]
    run(starts, 300, "a", width=8)
    assert_one_good_model(starts, 300)
    assert sorted(first.batches + late.batches) == list(range(300))
    assert late.times[0] < 760 + 30
    assert first.ended_at < 760 + 140 / 4 + 40  # Alone, it would end at 900 s.


def test_two_sides_that_never_meet_again_both_say_so(run):
    starts = [Start("a"), Start("b")]
    run(starts, 200, "ab", [(8, "cut", "a", 1000)], width=8)
    for own, other in (starts, starts[::-1]):
        assert own.said(f"the job has split or lost a host: {other.label} fell silent at")
        split = own.leader.rounds.report.split(own.leader.ledger.version)
        assert 30 < split.at_samples < 110
        assert split.at_samples + split.samples_since == 200


@pytest.mark.parametrize("factor", [1e4, 1e30])
def test_a_huge_change_is_left_out_and_its_batches_are_used_again(run, factor):
    starts = [Start("a"), Start("b", factor=lambda step, _: factor if step == 60 else 1.0)]
    run(starts, 160, "ab", width=8)
    assert_one_good_model(starts, 160)
    assert all(len(each.said("warning: the change of b is")) == 1 for each in starts)


def test_a_batch_that_always_gives_a_huge_change_is_skipped(run):
    starts = [Start(each, factor=lambda _, batch: 1e6 if batch == 120 else 1.0) for each in "ab"]
    run(starts, 200, "ab", width=8)
    num_skipped = sum(each.leader.rejections.num_skipped_samples for each in starts)
    assert 0 < num_skipped < 20
    assert_one_good_model(starts, 200 - num_skipped)


def test_a_host_whose_changes_stay_huge_gives_up(run):
    starts = [Start("a"), Start("b", factor=lambda step, _: 200 if step > 60 else 1.0)]
    with pytest.raises(JoinError, match="5 changes of this host in a row were far larger"):
        run(starts, 400, "ab", width=8)


def test_a_huge_change_of_a_host_without_others_is_left_out(run):
    run([start := Start("a", factor=lambda step, _: 1e6 if step == 60 else 1.0)], 100, "a", width=8)
    assert_one_good_model([start], 100)


def test_a_rise_of_the_learning_rate_is_kept_although_only_one_host_has_seen_it(run):
    starts = [Start("a", rate=lambda step: 0.03 if step > 40 else 1e-6), Start("b", rate=lambda _: 1e-6)]
    run(starts, 200, "ab", width=8)
    assert not starts[0].said("is left out")


@pytest.mark.slow_except("0.5")
@pytest.mark.parametrize("delay", [0.1, 0.5, 1.0, 2.0, 3.0])
def test_the_last_batches_of_a_host_that_falls_silent_are_taken_over(run, delay):
    def starts():
        return [Start("a"), Start("b"), Start("c", step_seconds=1.5)]

    run(undisturbed := starts(), 120, "abc", width=8)
    run(hosts := starts(), 120, "abc", [(undisturbed[2].times[-1] - 1.5 + delay, "cut", "c", 1000)], width=8)
    assert_one_good_model(hosts[:2], 120)


def test_a_rise_on_all_hosts_is_kept(run):
    starts = [Start(each, factor=lambda _, batch: 1.0 if batch > 60 else 1e-4) for each in "ab"]
    run(starts, 300, "ab", width=8)
    assert_one_good_model(starts, 300)
    assert len(starts[0].said("is left out")) <= 1
