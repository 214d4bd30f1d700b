"""`DistributedOptimizer(join=...)` on simulated hosts: saved states, buffers, and what it refuses."""

import copy
import itertools
from functools import partial

import pytest
import torch
from ports import reserve_port
from small_loop import build
from torch import nn

from experiments.slow_links.host_network import SimulatedHosts
from pushreduce import DistributedOptimizer, SharedBatchSampler
from pushreduce.algorithms.worker.membership import host
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.settings.command_line import parse

DATA = torch.randn(200, 4, generator=torch.Generator().manual_seed(0)) + 3


@pytest.fixture
def on_hosts(monkeypatch):
    seeds = itertools.count()  # Hosts that are started again have other names.

    def run(script, labels="ab"):
        world = SimulatedHosts(list(labels), list(labels[:2]), seed=next(seeds))
        monkeypatch.setattr(host, "connect", lambda _: world.hosts[world.scheduler.running_rank()])
        return world.run(script)

    return run


def wrap(communicator, **keywords):
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 4))
    plain = torch.optim.AdamW(model.parameters(), 0.01)
    return model, DistributedOptimizer(
        plain, model, **{"algorithm": "auto", "join": "a,b"} | keywords, communicator=communicator
    )


def train_epoch(model, optimizer, sampler, clock):
    used = []
    for indices in sampler:
        optimizer.zero_grad()
        model(DATA[indices]).square().mean().backward()
        clock.sleep(0.25)
        optimizer.step(num_samples=len(indices))
        used += indices
    return used


def test_a_late_host_skips_the_past_epochs_and_gets_the_weights_and_the_buffers(on_hosts):
    def script(communicator, network):
        network.sleep(8.0 * (network.label == "c"))
        model, optimizer = wrap(communicator)
        sampler, used = SharedBatchSampler(DATA, 8, optimizer, epochs=8), []
        for epoch in range(8):
            used.append(train_epoch(model, optimizer, sampler, network))
            with optimizer.consensus():
                if epoch == 0:
                    first_mean = model[0].running_mean.clone()
                weights = model[1].weight.clone()
        assert optimizer.global_samples == 8 * len(DATA) == sum(each.num_samples for each in optimizer.hosts)
        optimizer.close()
        return used, weights, first_mean

    used, weights, means = zip(*on_hosts(script, "abc"), strict=True)
    for by_host in zip(*used, strict=True):
        assert sorted(each for own in by_host for each in own) == list(range(len(DATA)))
    assert not used[2][0]
    assert used[2][-1]
    assert all(torch.equal(weights[0], each) for each in weights)
    assert means[2].min() > 2


@pytest.mark.slow_except("True")
@pytest.mark.parametrize("inside_consensus", [False, True])
def test_hosts_resume_from_the_only_checkpoint_among_them(on_hosts, inside_consensus):
    """The job has the outer step of release 0.4.0, which a script that does not name it must continue."""

    def first(communicator, network):
        model, optimizer = wrap(communicator, outer="whitened")
        train_epoch(model, optimizer, SharedBatchSampler(DATA, 8, optimizer, epochs=1), network)
        with optimizer.consensus():
            saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        saved = saved if inside_consensus else copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        optimizer.close()
        return saved

    weights, state = on_hosts(first)[0]

    def second(communicator, network):
        model, optimizer = wrap(communicator)
        if has_saved := network.label == "b":
            model.load_state_dict(weights)
            optimizer.load_state_dict(state)
        sampler = SharedBatchSampler(DATA, 8, optimizer, first_epoch=int(has_saved), epochs=2)
        assert optimizer.state_keeper.worker.await_batch()
        with optimizer.consensus():
            (momentum,) = optimizer.algorithm.common_state().values()
            assert torch.equal(model[1].weight, weights["1.weight"]) or not has_saved
            assert momentum.any()
        used = [each for _ in range(has_saved, 2) for each in train_epoch(model, optimizer, sampler, network)]
        optimizer.finish()
        assert optimizer.global_samples == 2 * len(DATA)
        optimizer.close()
        return used

    assert sorted(each for own in on_hosts(second) for each in own) == list(range(len(DATA)))


def test_the_open_batches_of_a_checkpoint_are_shared_out_in_their_own_epochs(on_hosts):
    def first(communicator, network):
        model, optimizer = wrap(communicator)
        sampler = SharedBatchSampler(DATA, 8, optimizer, epochs=12)
        for _ in range(8):
            train_epoch(model, optimizer, sampler, network)
        optimizer.finish()
        return copy.deepcopy((model.state_dict(), optimizer.state_dict()))

    weights, state = on_hosts(first)[0]

    def second(communicator, network):
        model, optimizer = wrap(communicator)
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
        sampler = SharedBatchSampler(DATA, 8, optimizer, first_epoch=8, epochs=12)
        counts = [len(train_epoch(model, optimizer, sampler, network)) for _ in range(4)]
        optimizer.finish()
        assert optimizer.global_samples == 12 * len(DATA)
        optimizer.close()
        return counts

    assert all(0 < count <= len(DATA) for counts in on_hosts(second) for count in counts)


def test_a_host_with_only_saved_weights_beats_a_new_one(on_hosts):
    def script(communicator, network, loader):
        model, optimizer = wrap(communicator)
        if has_saved := network.label == loader:
            nn.init.constant_(model[1].bias, 100.0)
        sampler = SharedBatchSampler(DATA, 8, optimizer, first_epoch=int(has_saved), epochs=2)
        for _ in range(has_saved, 2):
            train_epoch(model, optimizer, sampler, network)
        optimizer.finish()
        optimizer.close()
        return optimizer.global_samples, bool(model[1].bias.min() > 90)

    for loader in "ab":
        assert on_hosts(partial(script, loader=loader)) == [(2 * len(DATA), True)] * 2


@pytest.mark.slow_except("5")
@pytest.mark.parametrize("late_seconds", [0, 5, 40])
def test_the_most_advanced_state_wins_although_hosts_with_empty_disks_have_started_first(
    on_hosts, late_seconds
):
    def script(communicator, network):
        network.sleep(late_seconds * (is_late := network.label == "c"))
        model, optimizer = wrap(communicator)
        optimizer.state_keeper.worker.live_leader.announce = (lines := []).append
        nn.init.constant_(model[1].bias, 100.0 * is_late)
        sampler = SharedBatchSampler(DATA, 8, optimizer, first_epoch=18 * is_late, epochs=20)
        for _ in range(18 * is_late, 20):
            train_epoch(model, optimizer, sampler, network)
        optimizer.finish()
        optimizer.close()
        assert optimizer.global_samples == 20 * len(DATA)
        is_warned = any(
            "c has brought a more advanced model of this job, with 3,600" in each for each in lines
        )
        assert is_warned == (not is_late) or not late_seconds
        return bool(model[1].bias.min() > 90)

    assert on_hosts(script, "abc") == [True] * 3


@pytest.mark.slow_except("finished", "late")
@pytest.mark.parametrize("first", ["finished", "late", "two late ones"])
def test_a_host_that_starts_after_the_end_gets_the_model_from_one_that_is_started_again(on_hosts, first):
    def train(communicator, network, saved=None):
        model, optimizer = wrap(communicator)
        if saved:
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
        sampler = SharedBatchSampler(DATA, 8, optimizer, first_epoch=int(bool(saved)), epochs=1)
        used = [] if saved else train_epoch(model, optimizer, sampler, network)
        optimizer.finish()
        saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        optimizer.close()
        return saved, used

    final = on_hosts(train)[0][0]

    def again(communicator, network):
        has_finished = network.label == "a"
        network.sleep((1.5 if first == "two late ones" else 5.0) * (has_finished != (first == "finished")))
        return train(communicator, network, final if has_finished else None)

    for (weights, _), used in on_hosts(again, "bca" if first == "two late ones" else "ab"):
        assert bool(used) <= (first == "two late ones")
        assert torch.equal(weights["1.weight"], final[0]["1.weight"])


def step(model, optimizer):
    model(DATA).sum().backward()
    optimizer.step()


def load_late(model, optimizer):
    step(model, optimizer)
    model.load_state_dict({name: torch.ones_like(each) for name, each in model.state_dict().items()})
    step(model, optimizer)


def add_parameter(model, optimizer):
    model.append(nn.Linear(4, 4))
    optimizer.add_param_group({"params": model[2].parameters()})
    step(model, optimizer)


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (load_late, "replaced after this host had joined"),
        (add_parameter, "trainable parameters cannot change"),
        (lambda _, optimizer: SharedBatchSampler(DATA, 8, optimizer), "pass epochs=N"),
        (
            lambda model, optimizer: (
                step(model, optimizer),
                SharedBatchSampler(DATA, 8, optimizer, epochs=1),
            ),
            "before the first",
        ),
        (lambda _, optimizer: wrap(optimizer.communicator), "only one DistributedOptimizer"),
        (lambda _, optimizer: wrap(optimizer.communicator, algorithm="lasgd"), 'pass algorithm="streaming"'),
    ],
)
@pytest.mark.filterwarnings("ignore:every host has a rank 0")
def test_what_the_other_hosts_could_not_follow_is_refused(on_hosts, mistake, message):
    with pytest.raises(ValueError, match=message):
        on_hosts(lambda communicator, _: mistake(*wrap(communicator)), "a")


def test_a_script_without_the_sampler_is_warned_and_all_its_steps_arrive(on_hosts):
    def script(communicator, network):
        model, optimizer = wrap(communicator)
        for _ in range(11):  # The first gradient is that of the weights from before joining.
            network.sleep(0.25)
            step(model, optimizer)
        optimizer.finish()
        own = next(each.num_samples for each in optimizer.hosts if each.label == network.label)
        optimizer.close()
        return own

    with pytest.warns(UserWarning, match="all may train on the same batches"):
        assert on_hosts(script) == [10, 10]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("", "add --algorithm streaming"),
        ("--algorithm localsgd --outer whitened", "add --pace own"),
        ("--algorithm auto --ema-decay 0.9", "moving average"),
        ("--algorithm auto --shards dirichlet", "any batch"),
    ],
)
def test_train_refuses_what_cannot_work_with_join(options, message):
    with pytest.raises(ValueError, match=message):
        parse(["--join", "a,b", *options.split()])


@pytest.mark.slow
def test_trainers_are_refused(on_hosts):
    from accelerate import Accelerator

    def script(communicator, _):
        _, optimizer = wrap(communicator)
        with pytest.raises(ValueError, match="would give all hosts that join the same batches"):
            Accelerator(cpu=True).prepare(optimizer)
        optimizer.close()

    on_hosts(script)


@pytest.mark.slow
def test_the_schedule_of_train_does_not_go_back_after_an_evaluation(on_hosts, tmp_path):
    options = (
        "--dataset synthetic --image-size 8 --num-synthetic-samples 800 --model mlp --batch-size-per-rank 4 --epochs 4 "
        "--algorithm localsgd --outer whitened --local-steps 4 --num-fragments 4 --staleness 1 --pace own --join a,b"
    )

    def script(communicator, network):
        seconds = {"a": 0.1, "b": 1.0}[network.label]
        settings = parse(f"{options} --emulated-step-seconds {seconds}".split())
        loop = build(settings, communicator, tmp_path / network.label)
        loop.run()
        loop._worker.close()
        return list(read_records(loop.run_directory.metrics(0)))

    records = [each for each in on_hosts(script)[0] if each["kind"] in ("step", "evaluation")]
    around = [
        (before["samples"], after["samples"])
        for before, each, after in zip(records, records[1:], records[2:], strict=False)
        if each["kind"] == "evaluation"
    ]
    assert len(around) == 3
    assert all(after >= before - 8 for before, after in around), around


@pytest.mark.slow
def test_the_parts_of_a_scripts_batch_follow_the_hosts_that_are_present(on_hosts):
    def script(communicator, network):
        network.sleep(20.0 * (network.label == "c"))
        model, optimizer = wrap(communicator, divide_batches=True)
        sampler, parts = SharedBatchSampler(DATA, 24, optimizer, epochs=16), []
        for _ in range(16):
            parts.append([])
            for rows in sampler:
                if len(rows) > 1:  # BatchNorm needs two.
                    optimizer.zero_grad()
                    model(DATA[rows]).square().mean().backward()
                network.sleep(len(rows) / {"a": 36, "b": 12, "c": 24}[network.label])
                optimizer.step(num_samples=len(rows))
                parts[-1].append(rows)
        optimizer.finish()
        optimizer.close()
        return parts

    parts = on_hosts(script, "abc")
    for by_host in zip(*parts, strict=True):
        assert sorted(row for own in by_host for rows in own for row in rows) == list(range(len(DATA)))
    sizes = [[len(own[epoch][0]) for own in parts if own[epoch]] for epoch in (2, 13)]
    assert sizes == [[18, 12], [12, 8, 8]]  # BatchNorm keeps the slow host at an equal part.


@pytest.mark.slow
def test_the_parts_of_a_global_batch_follow_the_hosts_that_are_present(on_hosts, tmp_path):
    options = (
        "--dataset synthetic --image-size 8 --num-synthetic-samples 800 --model mlp --global-batch-size 24 --epochs 4 "
        "--algorithm localsgd --outer whitened --local-steps 4 --num-fragments 4 --staleness 1 --pace own --join a,b"
    )

    def script(communicator, network):
        network.sleep(25.0 * (network.label == "c"))
        seconds, piece = {"a": (2 / 3, 5), "b": (2, 24), "c": (1, 8)}[network.label]
        settings = parse(f"{options} --emulated-step-seconds {seconds} --batch-size-per-rank {piece}".split())
        loop = build(settings, communicator, tmp_path / network.label)
        loop.run()
        loop._worker.close()
        steps = [each for each in read_records(loop.run_directory.metrics(0)) if each["kind"] == "step"]
        return (
            [each["num_samples"] for each in steps],
            loop.algorithm.progress.samples,
            loop.learning_rate.peak,
        )

    parts, totals, rates = zip(*on_hosts(script, "abc"), strict=True)
    assert [each[20] for each in parts[:2]] == [18, 6]
    assert [each[-10] for each in parts] == [12, 4, 8]
    assert len(set(totals)) == len(set(rates)) == 1
    assert 3200 <= totals[0] < 3200 + 24


@pytest.mark.slow_except("whitened scaled")
@pytest.mark.parametrize("outers", [("whitened", "scaled"), ("scaled", "whitened")], ids=" ".join)
def test_a_late_host_takes_over_the_outer_step_of_the_job(on_hosts, outers, capsys):
    def script(communicator, network):
        is_late = network.label == "c"
        network.sleep(5.0 * is_late)
        model, optimizer = wrap(communicator, outer=outers[is_late])
        sampler = SharedBatchSampler(DATA, 8, optimizer, epochs=6)
        used = [each for _ in range(6) for each in train_epoch(model, optimizer, sampler, network)]
        optimizer.finish()
        assert used
        assert bool(optimizer.algorithm.common_state()) == (outers[0] == "whitened")
        optimizer.close()
        return model[1].weight

    first, *others = on_hosts(script, "abc")
    assert all(torch.equal(first, each) for each in others)
    assert f"the job has begun with `--outer {outers[0]}`" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("epochs", [1, 2], ids=["finished", "interrupted"])
def test_a_notebooks_cell_can_be_run_again(monkeypatch, epochs):
    monkeypatch.setattr("pushreduce.optimizer.joining.is_notebook", lambda: True)
    monkeypatch.setenv("PUSHREDUCE_SECRET", "a secret for tests")
    listed = f"localhost:{reserve_port()}"

    def cell(communicator):
        model, optimizer = wrap(communicator, join=listed)
        sampler = SharedBatchSampler(DATA, 50, optimizer, epochs=epochs)
        assert sorted(train_epoch(model, optimizer, sampler, communicator.clock)) == list(range(len(DATA)))
        return optimizer

    def notebook(communicator):
        first, second = cell(communicator), cell(communicator)
        assert first.is_closed
        second.finish()
        second.close()

    SimulatedCluster(1).run(notebook)
