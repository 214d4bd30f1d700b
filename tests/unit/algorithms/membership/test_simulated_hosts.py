"""Hosts that are killed, suspended, cut off and started again, on the simulated cluster and against the oracle."""

import math
import random
from dataclasses import dataclass, field, replace
from functools import cache, partial

import numpy as np
import pytest
import torch
from live_oracle import Oracle

from experiments.slow_links.host_network import SimulatedHosts
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.worker.join_facts import Data
from pushreduce.algorithms.worker.membership import members, rounds
from pushreduce.algorithms.worker.membership.recovery import transfers
from pushreduce.algorithms.worker.membership.roster import Roster
from pushreduce.algorithms.worker.worker import Worker, build_algorithm
from pushreduce.communication.interface.errors import JoinError

SHAPES, RATE, DECAY, SAMPLES = [(6, 4), (6,), (3, 6)], 0.05, 0.1, 8
SIZE = sum(int(np.prod(each)) for each in SHAPES)
INITIAL = np.random.default_rng(0).normal(size=SIZE)
CURVATURES = np.linspace(0.5, 2, SIZE)
WHITENED = LocalSGDSettings(
    outer="whitened",
    outer_lr=0.8,
    outer_floor=1.5,
    local_steps=3,
    num_fragments=3,
    delay_steps=1,
    pace="own",
    max_staleness=32,
)
PATIENT = replace(WHITENED, max_staleness=200)
SLOW = 60.0
"""With that many bytes per second, a round of three hosts takes about six seconds."""


@pytest.fixture(autouse=True)
def fetch_in_several_rounds(monkeypatch):
    monkeypatch.setattr(transfers, "_SLICE_BYTES", (256 + 2 * 16,) * 2)  # A piece has two weights.


@cache
def target_of(batch):
    return np.random.default_rng(batch).normal(size=SIZE)


def gradient(x, batch):
    values = CURVATURES * (x - target_of(batch))
    values[4:8] = 0  # This row only decays.
    return values


def update(x, batch):
    return x - RATE * (gradient(x, batch) + DECAY * x)


@dataclass
class Start:
    label: str
    at: float = 0.0
    step_seconds: float = 0.25
    pause: tuple[int, float] = (-1, 0.0)
    """After this step, training stands still for that long."""
    bytes_per_second: float = math.inf


@dataclass
class Job:
    starts: list
    num_batches: int = 300
    settings: LocalSGDSettings = WHITENED
    seed: int = 0
    listed: str = "abc"
    round_trip: float = 0.05
    relay: str | None = None
    events: list = field(default_factory=list)
    lines: list = field(default_factory=list)
    step_times: dict = field(default_factory=dict)

    def __post_init__(self):
        self.world = SimulatedHosts(
            [each.label for each in self.starts],
            list(self.listed),
            seed=self.seed,
            round_trip_seconds=self.round_trip,
            relay=self.relay,
        )
        self.hosts = self.world.hosts
        for host, start in zip(self.hosts, self.starts, strict=True):
            host.bytes_per_second = start.bytes_per_second

    def at(self, time, action, *arguments, **keywords):
        self.world.scheduler.at(time, partial(action, *arguments, **keywords))

    def train(self, communicator, network):
        start = self.starts[self.hosts.index(network)]
        network.sleep(start.at)
        parts = np.split(INITIAL.copy(), np.cumsum([np.prod(each) for each in SHAPES])[:-1])
        model = torch.nn.ParameterList(
            torch.tensor(x.reshape(shape)) for x, shape in zip(parts, SHAPES, strict=True)
        )
        optimizer = torch.optim.SGD(model.parameters(), RATE, weight_decay=DECAY)

        def record(event):
            self.events.append((network.name, event))

        host = build_algorithm(
            "localsgd", model, optimizer, communicator, self.settings, join=lambda: network, recorder=record
        )
        worker, times = Worker([], lambda _: host), self.step_times.setdefault(network.name, [])
        worker.live_leader.announce = lambda line: self.lines.append((start.label, line))
        worker.live.share_out(Data("", self.num_batches, lambda _: 0), {})
        (x,) = host.parameters.buffers
        while worker.await_batch(before=self.num_batches):
            worker.batch_queue.mark_used(batch := worker.batch_queue.draw())
            values = torch.tensor(gradient(x.numpy(), batch)).split([each.numel() for each in model])
            for parameter, its in zip(model, values, strict=True):
                parameter.grad = its.view_as(parameter)
            network.sleep(start.step_seconds + start.pause[1] * (len(times) == start.pause[0]))
            record({"event": "batch", "batch": batch})
            worker.step(SAMPLES)
            times.append(network.now())
            assert network.now() < 3000, "the job does not end"
        with worker.consensus():
            result = x.numpy().copy(), host.progress.samples
        worker.close()
        return result

    def run(self, tolerance=1e-9):
        """Runs the job, and checks every host that reaches the end against the oracle."""
        results = zip(self.hosts, self.world.run(self.train), strict=True)
        self.results = {host.name: each for host, each in results if each is not None}
        self.oracle = oracle = Oracle(INITIAL, update, SHAPES, self.settings, 3).replay(self.events)
        assert self.results
        for name, (weights, samples) in self.results.items():
            version = oracle.hosts[name].version
            np.testing.assert_allclose(weights, version.y, atol=tolerance, rtol=0)
            assert oracle.whole_steps(version) == list(range(self.num_batches))
            assert samples == SAMPLES * self.num_batches
        return self

    def assert_one_model(self):
        first, *others = (weights for weights, _ in self.results.values())
        assert all(np.array_equal(first, each) for each in others)

    def restarts_of(self, index):
        return self.count("adopt", index) - 1

    def count(self, kind, index):
        return sum(host == self.hosts[index].name and event["event"] == kind for host, event in self.events)

    def longest_stop_of(self, index):
        times = self.step_times[self.hosts[index].name]
        return np.diff(times).max() - self.starts[index].step_seconds


def three(*speeds, **keywords):
    return Job(
        [Start(label, step_seconds=0.25 / each) for label, each in zip("abc", speeds, strict=True)],
        **keywords,
    )


@pytest.mark.slow_except("whitened")
@pytest.mark.parametrize("outer", ["whitened", "nesterov"])
def test_undisturbed_hosts_share_the_work_by_their_speeds(outer):
    job = three(
        1,
        1 / 2,
        1 / 4,
        settings=replace(WHITENED, outer=outer, low_memory=True, outer_floor=1.5 * (outer == "whitened")),
    ).run()
    job.assert_one_model()
    steps = [len(job.step_times[each.name]) for each in job.hosts]
    assert steps == pytest.approx([300 * each / 7 for each in (4, 2, 1)], abs=6)
    assert [job.restarts_of(index) for index in range(3)] == [0, 0, 0]


def test_compressed_rounds_stay_near_the_oracle_and_reach_a_joiner_exactly():
    settings = replace(WHITENED, outer="nesterov", low_memory=True, outer_floor=0.0, compression="8bit")
    job = Job([Start("a"), Start("b"), Start("c", at=20)], settings=settings).run(tolerance=0.01)
    job.assert_one_model()
    weights, _ = job.results[job.hosts[2].name]
    exact = job.oracle.hosts[job.hosts[2].name].version.y
    assert not np.array_equal(weights, exact)
    np.testing.assert_allclose(weights[4:8], exact[4:8], atol=1e-4, rtol=0)  # The decay is sent exactly.


@pytest.mark.slow_except("0-True", "2-False")
@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("lost", range(3))
def test_the_others_keep_their_steps_whichever_host_dies(lost, is_silent):
    job = three(1, 1, 1 / 2)
    job.at(15, job.world.kill, job.hosts[lost], is_silent=is_silent)
    job.run().assert_one_model()
    for index in {0, 1, 2} - {lost}:
        assert job.restarts_of(index) == 0
        assert job.longest_stop_of(index) < 2  # These are virtual seconds.


def test_a_fast_host_that_returns_from_a_partition_does_not_replace_the_majoritys_model():
    job = three(4, 1, 1, num_batches=800)
    job.at(10, job.world.cut, "a", 15)
    job.run().assert_one_model()
    assert [job.restarts_of(index) for index in range(3)] == [1, 0, 0]
    assert (
        "a",
        "this host drops the steps that the others lack, and fetches the model from the other hosts",
    ) in job.lines


@pytest.mark.slow_except("0")
@pytest.mark.parametrize("sleeper", range(2))
def test_of_two_hosts_the_one_that_was_suspended_gives_way(sleeper):
    job = Job([Start("a"), Start("b")], listed="ab")
    job.at(10, job.world.suspend, job.hosts[sleeper], 15)
    job.run().assert_one_model()
    assert (job.restarts_of(sleeper), job.restarts_of(1 - sleeper)) == (1, 0)


@pytest.mark.slow
def test_a_majority_that_was_suspended_gives_way_too():
    job = three(1, 1, 1, num_batches=500)
    for index in (1, 2):
        job.at(10, job.world.suspend, job.hosts[index], 30)
    job.run().assert_one_model()
    assert [job.restarts_of(index) for index in range(3)] == [0, 1, 1]


@pytest.mark.parametrize("round_trip", [0.1, pytest.param(0.3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 20))])
def test_a_joiner_that_dies_during_the_switch_costs_the_others_nothing(monkeypatch, seed, round_trip):
    starts = [Start("a"), Start("b"), Start("c", at=14)]
    job, connect = Job(starts, num_batches=160, seed=seed, listed="ab", round_trip=round_trip), Roster.update
    seconds = [random.Random(seed).uniform(0, 0.25 + 4 * round_trip)]

    def kill_when_connected(self):
        connect(self)
        if self._network is job.hosts[2] and self.can_switch and seconds:
            job.at(job.world.scheduler.now + seconds.pop(), job.world.kill, job.hosts[2], is_silent=False)

    monkeypatch.setattr(Roster, "update", kill_when_connected)
    job.run().assert_one_model()
    assert not seconds
    assert (job.restarts_of(0), job.restarts_of(1)) == (0, 0)


def test_steps_that_are_longer_than_an_outage_count(monkeypatch):
    monkeypatch.setenv("PUSHREDUCE_OUTAGE_SECONDS", "5")
    Job([Start(each, step_seconds=7) for each in "ab"], num_batches=12, listed="ab").run().assert_one_model()


def test_of_two_hosts_that_were_cut_apart_the_faster_keeps_its_steps():
    job = Job([Start("a", step_seconds=0.5), Start("b")], listed="ab")
    job.at(10, job.world.cut, "a", 15)
    job.run().assert_one_model()
    assert (job.restarts_of(0), job.restarts_of(1)) == (1, 0)


def test_hosts_that_have_lost_their_relay_for_a_while_keep_their_steps():
    job = three(1, 1, 1, num_batches=900, relay="a")
    job.at(40, job.world.suspend, job.hosts[0], 6)
    job.run().assert_one_model()
    assert [line for label, line in job.lines if label == "b" and "puts off its rounds" in line]
    assert (job.restarts_of(1), job.restarts_of(2)) == (0, 0)


def test_a_short_outage_costs_no_step():
    job = three(1, 1, 1, num_batches=600)
    job.at(35, job.world.cut, "b", 2.5)
    job.run()
    assert sum(map(len, job.step_times.values())) == 600


def test_a_host_without_a_model_that_is_cut_off_does_not_start_a_job_of_its_own():
    job = Job([Start("a"), Start("b"), Start("c", at=12, step_seconds=0.01)], num_batches=600)
    job.at(11, job.world.cut, "c", 30)
    job.run().assert_one_model()
    assert min(job.step_times[job.hosts[2].name]) > 41
    assert (job.restarts_of(0), job.restarts_of(1)) == (0, 0)


def test_joiners_whose_only_source_dies_do_not_start_from_scratch(monkeypatch):
    monkeypatch.setenv("PUSHREDUCE_TIME_LIMIT_SECONDS", "40")
    job = Job([Start("a"), Start("b"), Start("b", at=20), Start("c", at=20)], num_batches=2000)
    job.at(15, job.world.kill, job.hosts[1], is_silent=False)
    take, fetching = transfers.Download._take, set()

    def kill_source(self, record):
        take(self, record)
        fetching.add(self)
        if len(fetching) == 2:
            job.world.kill(job.hosts[0], is_silent=False)

    monkeypatch.setattr(transfers.Download, "_take", kill_source)
    with pytest.raises(JoinError, match="the hosts that have the model are gone"):
        job.run()
    assert not job.step_times[job.hosts[2].name] + job.step_times[job.hosts[3].name]


def test_a_host_that_pauses_holds_nobody_up_and_loses_its_batches_in_the_end(monkeypatch):
    monkeypatch.setenv("PUSHREDUCE_OUTAGE_SECONDS", "20")
    job = Job([Start("a"), Start("b", pause=(30, 40.0))], listed="ab").run()
    job.assert_one_model()
    assert job.longest_stop_of(0) < 2


def test_two_hosts_that_cannot_reach_each_other_do_not_stop_the_third():
    job = three(1, 1, 1, num_batches=600)
    job.at(10, job.world.cut, "a", 20, "b")
    job.run().assert_one_model()
    assert job.longest_stop_of(2) < 2


@pytest.mark.slow_except("0.45")
@pytest.mark.parametrize("step_seconds", [0.25, 0.1, 0.45])
def test_a_host_with_a_slow_link_takes_part_less_often(step_seconds):
    starts = [Start("a"), Start("b", step_seconds=step_seconds), Start("c", bytes_per_second=SLOW)]
    job = Job(starts, num_batches=round(80 * (8 + 1 / step_seconds)), settings=PATIENT).run()
    job.assert_one_model()
    assert min(job.count("group round", index) for index in (0, 1)) > 3 * job.count("offer", 2)
    assert not job.count("group offer", 2)
    assert [label for label, line in job.lines if line.startswith("a and b also average")].count("c") == 1


@pytest.mark.slow
@pytest.mark.parametrize("speeds", [(SLOW, SLOW, SLOW), (math.inf, SLOW, SLOW), (math.inf,) * 3])
def test_a_group_needs_two_fast_links_and_a_slow_one(speeds):
    job = Job([Start(label, bytes_per_second=each) for label, each in zip("abc", speeds, strict=True)]).run()
    assert not any(job.count("group offer", index) for index in range(3))


@pytest.mark.slow
def test_a_group_follows_a_link_that_gets_slow_and_recovers():
    job, counts = three(1, 1, 1, num_batches=1700, settings=PATIENT), []
    job.at(15, setattr, job.hosts[2], "bytes_per_second", SLOW)
    job.at(90, setattr, job.hosts[2], "bytes_per_second", math.inf)
    for time in (15, 115, 135):
        job.at(time, lambda: counts.append(job.count("group round", 0)))
    job.run().assert_one_model()
    assert counts[0] == 0
    assert 50 < counts[1] == counts[2]


@pytest.mark.slow
@pytest.mark.parametrize("num_waits", range(1, 6))
def test_a_host_that_leaves_its_group_at_any_stage_of_a_round_is_not_blamed(monkeypatch, num_waits):
    monkeypatch.setattr(members, "_SMALL_BYTES", 0)  # An average then has two stages.
    starts = [Start("a"), Start("b"), Start("c", bytes_per_second=SLOW)]
    job, result, waits = Job(starts, num_batches=700, settings=PATIENT), members.Members._result, []

    def interrupted(self, transfer):
        if "group" in self.membership.token and self.rank == 1 and job.count("group round", 1) >= 3:
            waits.append(transfer)
            if len(waits) == num_waits:
                job.world.kill(job.hosts[2], is_silent=False)
                raise members.MembershipLostError
        return result(self, transfer)

    monkeypatch.setattr(members.Members, "_result", interrupted)
    job.run().assert_one_model()
    assert len(waits) >= num_waits
    assert not [line for _, line in job.lines if "left out" in line]


def test_a_host_whose_weights_have_drifted_fetches_them_again(monkeypatch):
    job, commit = three(1, 1, 1), rounds.Rounds._commit

    def damage(self, pending):
        commit(self, pending)
        if pending.ledger.round == 30 and self._network.name == next(iter(pending.headers)):
            self._channel.model.weights.add_(0.1)

    monkeypatch.setattr(rounds.Rounds, "_commit", damage)
    results = job.world.run(job.train)
    assert all(np.array_equal(results[0][0], weights) for weights, _ in results)
    assert sum(job.restarts_of(index) for index in range(3)) == 1


@pytest.mark.slow_except("2")
@pytest.mark.parametrize("seed", range(16))
def test_random_schedules_equal_the_oracle(seed):
    """Events come faster than the hosts recover, so they also hit rounds, transfers and changes of the membership."""
    chance = random.Random(seed)
    labels = "abcde"[: chance.randint(2, 5)]
    starts = [Start(each, chance.uniform(0, 1), chance.choice([0.1, 0.25, 0.6])) for each in labels]
    latest, actions, now = dict(zip(labels, range(5), strict=False)), [], 8.0
    keeper = chance.choice(labels)  # A job needs one host that is never killed.
    for _ in range(12):
        now += chance.expovariate(0.5)
        label, seconds = chance.choice(labels), chance.expovariate(0.25)
        match chance.choice(["kill", "suspend", "cut", "split", "link"]):
            case "kill" if label != keeper:
                actions.append((now, "kill", latest[label], {"is_silent": chance.random() < 0.5}))
                latest[label] = len(starts)
                starts.append(Start(label, now + seconds, chance.choice([0.1, 0.25, 0.6])))
            case "suspend":
                actions.append((now, "suspend", latest[label], {"seconds": seconds}))
            case "split":
                actions.append((now, "cut", chance.sample(labels, len(labels) // 2), {"seconds": seconds}))
            case "link":
                actions.append((now, "cut", label, {"seconds": seconds, "others": chance.choice(labels)}))
            case _:
                actions.append((now, "cut", label, {"seconds": seconds}))
    for each in starts:  # On the slowest link, a round takes about a second, and the model several.
        each.bytes_per_second = chance.choice([math.inf, 20e3, 3e3])
    if seed % 4 == 1:  # The other hosts form a group.
        for each in starts:
            each.bytes_per_second = 1.5 * SLOW if each.label == labels[-1] else math.inf
    speed = sum(1 / min(each.step_seconds for each in starts if each.label == label) for label in labels)
    relay = labels[0] if seed % 4 == 2 else None
    job = Job(starts, num_batches=round((now + 25) * speed), seed=seed, listed=labels, relay=relay)
    for time, kind, whom, keywords in actions:
        job.at(time, getattr(job.world, kind), whom if kind == "cut" else job.hosts[whom], **keywords)
    job.run().assert_one_model()
    assert len(job.results) == len(labels)
