"""With a `DividedBatchSampler`, the ranks of a script take the steps of one machine."""

from collections import deque
from contextlib import nullcontext
from itertools import chain, islice

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from gpu_training import new_model
from slow_cases import slow
from torch import nn
from torch.utils.data import DataLoader

from pushreduce import DistributedOptimizer, DividedBatchSampler, SharedBatchSampler, mark_loss
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.collectives import tensors

GENERATOR = torch.Generator().manual_seed(0)
DATA = torch.randn(193, 4, generator=GENERATOR, dtype=torch.float64)
NUM_TOKENS = torch.randint(1, 9, (len(DATA),), generator=GENERATOR)
STREAMING = {
    "algorithm": "localsgd",
    "outer": "whitened",
    "local_steps": 4,
    "num_fragments": 2,
    "staleness": 1,
}


def wrap(communicator, width=4, **keywords):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 4)).double()
    keywords = {"algorithm": "allreduce", "divide_batches": True} | keywords
    plain = torch.optim.AdamW(model.parameters(), 0.01)
    return model, DistributedOptimizer(plain, model, **keywords, communicator=communicator)


def drawing_ahead(batches, count):
    queue = deque()
    for each in batches:
        queue.append(each)
        if len(queue) > count:
            yield queue.popleft()
    yield from queue


def train(
    communicator,
    slowness,
    *,
    epochs=2,
    ahead=0,
    passes=1,
    by_tokens=False,
    between=lambda _: None,
    in_loss=lambda: None,
    **keywords,
):
    """Returns the weights, and this rank's batches of each epoch."""
    model, optimizer = wrap(communicator, **keywords)
    sampler, used = DividedBatchSampler(DATA, 16, optimizer), []
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * len(sampler))
    for _ in range(epochs):
        used.append([])
        count = 0
        for number, rows in enumerate(drawing_ahead(sampler, ahead), 1):
            weights = NUM_TOKENS[rows] if by_tokens else torch.ones(len(rows), dtype=torch.int64)
            losses = (model(DATA[rows]) - DATA[rows].sin()).square().sum(1)
            in_loss()
            ((losses * weights).sum() / weights.sum()).backward()
            communicator.clock.sleep(slowness[communicator.rank] * len(rows) / 16)
            used[-1].append(rows)
            count += int(weights.sum())
            between(sampler)
            if number % passes == 0 or number == len(sampler):
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step(num_samples=count)
                optimizer.zero_grad()
                schedule.step()
                count = 0
    with optimizer.consensus():
        state = {name: each.clone() for name, each in model.state_dict().items()}
    optimizer.close()
    return state, used


def run(slowness, cluster=None, **keywords):
    cluster = cluster or SimulatedCluster(len(slowness))
    states, used = zip(*cluster.run(lambda ranks: train(ranks, slowness, **keywords)), strict=True)
    return states[0], used


def last_whole_parts(used):
    return [len(each[-1][-2]) for each in used]


def assert_each_sample_once(used):
    """The last batch has one sample, which all ranks compute."""
    for by_rank in zip(*used, strict=True):
        assert len({tuple(each[-1]) for each in by_rank}) == 1
        rows = chain(by_rank[0][-1], *(batch for each in by_rank for batch in each[:-1]))
        assert sorted(rows) == list(range(len(DATA)))


@pytest.mark.parametrize(
    "keywords",
    [{"by_tokens": True}, slow({"ahead": 5}), slow({"passes": 3, "ahead": 2}), slow({"algorithm": "auto"})],
)
def test_unequal_ranks_get_the_weights_of_one_machine(keywords):
    (expected, _), (weights, used) = run([1], **keywords), run([1, 3], **keywords)
    assert last_whole_parts(used) == [12, 4]
    torch.testing.assert_close(weights, expected, rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keywords", "slowness", "parts"),
    [
        (STREAMING, [1, 3], [12, 4]),
        (STREAMING | {"ahead": 4, "by_tokens": True}, [3, 1], None),
        ({"algorithm": "allreduce", "compression": "4bit"}, [1, 100, 1], None),
        ({"algorithm": "lasgd"}, [1, 3], [8, 8]),
        ({"algorithm": "pipesgd"}, [1, 3], [8, 8]),
    ],
)
def test_other_algorithms_use_every_sample_once_and_learn(keywords, slowness, parts):
    weights, used = run(slowness, epochs=6, **keywords)
    assert_each_sample_once(used)
    assert last_whole_parts(used) == (parts or last_whole_parts(used))
    assert min(map(len, chain(*chain(*used)))) >= 1
    assert used[0][0] != used[0][1]
    alone, _ = run([1], epochs=6)
    initial, _ = run([1], epochs=0)

    def loss_of(state):
        hidden = (DATA @ state["0.weight"].T + state["0.bias"]).tanh()
        return (hidden @ state["2.weight"].T + state["2.bias"] - DATA.sin()).square().mean()

    assert loss_of(weights) - loss_of(alone) < 0.2 * (loss_of(initial) - loss_of(alone))


@pytest.mark.slow
def test_a_rank_that_looks_at_batches_by_itself_changes_nothing():
    def body(communicator):
        return train(
            communicator, [1, 3], epochs=3, between=lambda each: communicator.rank or next(iter(each))
        )

    states, used = zip(*SimulatedCluster(2).run(body), strict=True)
    assert_each_sample_once(used)
    torch.testing.assert_close(states[0], run([1], epochs=3)[0], rtol=0, atol=1e-12)


@pytest.mark.slow
def test_waiting_in_the_scripts_own_collective_calls_does_not_count_as_work():
    def body(communicator):
        return train(
            communicator,
            [1, 3],
            between=lambda _: coordinator_of(communicator).all_gather_object("mean"),
            **STREAMING,
        )[1]

    assert last_whole_parts(SimulatedCluster(2).run(body)) == [12, 4]


@pytest.mark.parametrize(
    ("call", "length", "parts"),
    [("reduce", 4, [8, 8]), slow("gather", 4, [8, 8]), slow("reduce", 1, [12, 4])],
)
def test_a_loss_that_combines_the_outputs_of_the_ranks_keeps_equal_parts(call, length, parts, capfd):
    def body(communicator):
        arguments = coordinator_of(communicator), call, torch.ones(length), *["sum"] * (call == "reduce")
        return train(communicator, [1, 3], in_loss=lambda: getattr(tensors, call)(*arguments), ahead=3)[1]

    used = SimulatedCluster(2).run(body)
    assert_each_sample_once(used)
    assert last_whole_parts(used) == parts
    assert capfd.readouterr().err.count("compute equal parts") == (parts == [8, 8])


@pytest.mark.parametrize("is_evaluation", [False, True])
def test_the_ranks_agree_on_equal_parts_although_one_looks_at_a_batch(is_evaluation):
    def body(communicator):
        model, optimizer = wrap(communicator)
        sampler, used = DividedBatchSampler(DATA[:192], 16, optimizer), []
        for rows in sampler:
            if not used:
                with optimizer.consensus() if is_evaluation else nullcontext():
                    tensors.reduce(coordinator_of(communicator), "reduce", torch.ones(4), "sum")
                if communicator.rank == 0:
                    next(iter(sampler))
            model(DATA[rows]).mean().backward()
            communicator.clock.sleep((1 + 2 * communicator.rank) * len(rows) / 16)
            optimizer.step(num_samples=len(rows))
            used.append(rows)
        optimizer.finish()
        return used

    used = SimulatedCluster(2).run(body)
    assert sorted(chain(*chain(*used))) == list(range(192))
    assert [len(each[-1]) for each in used] == ([12, 4] if is_evaluation else [8, 8])


@pytest.mark.slow
def test_auto_at_its_own_pace_takes_local_steps_with_unequal_parts_on_a_slow_link(capfd):
    cluster = simulated_cluster(
        ClusterModel(2, 1.5e4, latency_seconds=1e-3, step_seconds=1.0, ranks_per_host=1)
    )
    _, used = run([1, 3], cluster, algorithm="auto", pace="own", width=1024, epochs=3)
    assert "streaming chose `--algorithm localsgd" in capfd.readouterr().err
    assert_each_sample_once(used)
    assert last_whole_parts(used) == [12, 4]


@pytest.mark.slow
def test_gpus_get_parts_by_their_speeds():
    def body(communicator, gpu):
        model, plain = new_model(gpu)
        optimizer = DistributedOptimizer(plain, model, "auto", divide_batches=True, communicator=communicator)
        for rows in DividedBatchSampler(range(1920), 64, optimizer):
            optimizer.zero_grad()
            gpu.compute((0.01, 0.03)[communicator.rank] * len(rows))
            model(torch.randn(len(rows), 16).to(CUDA)).square().mean().backward()
            optimizer.step(num_samples=len(rows))
        optimizer.finish()
        return len(rows)

    assert run_on_fake_gpus(SimulatedCluster(2), body, copy_seconds=0.0) == [48, 16]


@pytest.mark.slow
def test_a_loader_has_a_length_and_an_epoch():
    def body(communicator):
        sampler = DividedBatchSampler(DATA, 16, wrap(communicator)[1], drop_last=True)
        loader, orders = DataLoader(range(len(DATA)), batch_sampler=sampler), []
        for epoch in (3, 4, 3):
            sampler.set_epoch(epoch)
            orders.append(torch.cat(list(loader)).tolist())
        assert (len(loader), len(orders[0])) == (12, 96)
        assert orders[0] == orders[2] != orders[1]

    SimulatedCluster(2).run(body)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("action", "keywords", "remedy"),
    [
        (lambda each: each.step(num_samples=1), {}, "give it to a DividedStep"),
        (lambda each: (DividedBatchSampler(DATA, 8, each), each.step()), {}, r"num_samples=len\(inputs\)"),
        (lambda each: (DividedBatchSampler(DATA, 8, each), each.step(num_samples=2.5)), {}, "class weights"),
        (
            lambda each: DividedBatchSampler(DATA.roll(each.communicator.rank, 0), 8, each),
            {},
            "with the same seed",
        ),
        (lambda each: DividedBatchSampler(DATA, 1, each), {}, "raise batch_size from 1 to 2"),
        (
            lambda each: DividedBatchSampler(DATA, 8, each),
            {"divide_batches": False},
            "divide_batches=True: add",
        ),
        (lambda each: SharedBatchSampler(DATA, 8, each), {}, "use a DividedBatchSampler"),
        (None, STREAMING | {"pace": "own"}, 'remove pace="own"'),
        (None, STREAMING | {"only_worker": 0, "divide_batches": False}, "only_worker has no effect"),
    ],
)
def test_mistakes_get_a_remedy(action, keywords, remedy):
    def body(communicator):
        with pytest.raises(ValueError, match=remedy):
            action(wrap(communicator, **keywords)[1])

    SimulatedCluster(2).run(body)


@pytest.mark.slow
def test_a_pass_without_steps_and_a_part_without_tokens_do_not_disturb_the_division():
    def body(communicator):
        model, optimizer = wrap(communicator)
        sampler, sizes = DividedBatchSampler(DATA, 16, optimizer, drop_last=True), []
        assert len(list(sampler)) == 12
        for number, rows in enumerate(sampler):
            next(iter(sampler))
            optimizer.zero_grad()
            count = torch.tensor(0 if (number, communicator.rank) == (5, 1) else len(rows))
            (model(DATA[rows]).square().sum() / count).backward()
            communicator.clock.sleep((1, 3)[communicator.rank] * len(rows))
            optimizer.step(num_samples=count)
            sizes.append(len(rows))
        optimizer.finish()
        assert all(each.isfinite().all() for each in model.parameters())
        return sizes[3:]

    assert SimulatedCluster(2).run(body) == [[12] * 9, [4] * 9]


@pytest.mark.parametrize(("batch_size", "parts"), [(16, [8, 8]), (64, [48, 16])])
def test_batch_norm_gets_no_tiny_part(batch_size, parts):
    def body(ranks):
        model = nn.BatchNorm1d(4)
        plain = torch.optim.SGD(model.parameters())
        optimizer = DistributedOptimizer(plain, model, "allreduce", divide_batches=True, communicator=ranks)
        for rows in DividedBatchSampler(range(4 * batch_size), batch_size, optimizer):
            ranks.clock.sleep((1, 9)[ranks.rank] * len(rows))
            model(torch.ones(len(rows), 4)).mean().backward()
            optimizer.step(num_samples=len(rows))
        optimizer.finish()
        return len(rows)

    assert SimulatedCluster(2).run(body) == parts


def test_a_marked_sum_keeps_equal_parts_and_gives_the_weights_of_one_machine():
    def body(ranks):
        model, optimizer = wrap(ranks)
        for rows in drawing_ahead(DividedBatchSampler(DATA, 16, optimizer, drop_last=True), 3):
            optimizer.zero_grad()
            outputs = model(DATA[rows])
            (mark_loss(outputs.square().sum(), "sum") + outputs.mean()).backward()
            ranks.clock.sleep((1, 3)[ranks.rank] * len(rows))
            optimizer.step(num_samples=len(rows))
        optimizer.finish()
        return model.state_dict(), len(rows)

    ((expected, _),) = SimulatedCluster(1).run(body)
    torch.testing.assert_close(SimulatedCluster(2).run(body), [(expected, 8)] * 2, rtol=0, atol=1e-12)


def loader_of(sampler, num_ahead, **keywords):
    """Returns a loader whose process prefetches so many batches of row numbers."""
    return DataLoader(
        range(len(DATA)), batch_sampler=sampler, num_workers=1, prefetch_factor=num_ahead, **keywords
    )


@pytest.mark.parametrize(
    ("num_rows", "num_skipped", "is_persistent"), [(87, 0, False), (81, 2, True), slow(87, 5, False)]
)
def test_a_marked_sum_is_scaled_for_the_batch_that_a_prefetching_loader_has_yielded(
    num_rows, num_skipped, is_persistent
):
    """The last batch has unequal parts or is too small to divide. A resumed script skips the first batches."""

    def body(ranks):
        model, optimizer = wrap(ranks)
        loader = sampler = DividedBatchSampler(DATA[:num_rows], 16, optimizer)
        if ranks.size > 1:
            loader = loader_of(sampler, 2 + ranks.rank, persistent_workers=is_persistent)
        for rows in chain(islice(loader, num_skipped, None), loader):
            optimizer.zero_grad()
            outputs = model(DATA[rows])
            (mark_loss(outputs.square().sum(), "sum") + outputs.mean()).backward()
            optimizer.step(num_samples=len(rows))
        optimizer.finish()
        return model.state_dict()

    (expected,) = SimulatedCluster(1).run(body)
    torch.testing.assert_close(SimulatedCluster(2).run(body), [expected] * 2, rtol=0, atol=1e-12)


def test_the_ranks_agree_on_their_parts_although_one_loader_prefetches_a_whole_epoch():
    def body(ranks):
        model, optimizer = wrap(ranks)
        sampler, used = DividedBatchSampler(DATA[:64], 16, optimizer), []
        loader = loader_of(sampler, 8, persistent_workers=True) if ranks.rank else sampler
        if ranks.rank:
            assert len(iter(loader)) == 4
        for _ in range(3):
            used.append([])
            for rows in loader:
                model(DATA[rows]).mean().backward()
                ranks.clock.sleep((1, 3)[ranks.rank] * len(rows) / 16)
                optimizer.step(num_samples=len(rows))
                used[-1] += map(int, rows)
        optimizer.finish()
        return used

    first, second = SimulatedCluster(2).run(body)
    for own, other in zip(first, second, strict=True):
        assert sorted(own + other) == list(range(64))
    assert len(first[-1]) == 48


def test_a_rank_without_gradients_clips_the_mean_as_the_others_do():
    def body(ranks):
        model, optimizer = wrap(ranks)
        for number, rows in enumerate(islice(DividedBatchSampler(DATA, 16, optimizer), 4)):
            optimizer.zero_grad()
            has_labels = (number, ranks.rank) != (2, 1)
            if has_labels:
                model(DATA[rows]).square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
            optimizer.step(num_samples=len(rows) * has_labels)
        optimizer.finish()
        return model.state_dict()

    torch.testing.assert_close(*SimulatedCluster(2).run(body), rtol=0, atol=0)


def test_a_loop_that_begins_an_iteration_for_each_step_gets_new_batches():
    def body(ranks):
        model, optimizer = wrap(ranks)
        sampler, parts = DividedBatchSampler(DATA, 16, optimizer), []
        for _ in range(4):
            parts.append(next(iter(sampler)))
            model(DATA[parts[-1]]).mean().backward()
            optimizer.step(num_samples=len(parts[-1]))
        optimizer.finish()
        return parts

    batches = {frozenset(own + other) for own, other in zip(*SimulatedCluster(2).run(body), strict=True)}
    assert [len(batch) for batch in batches] == [16] * 4


def test_one_rank_may_iterate_over_a_whole_epoch_without_training():
    def body(ranks):
        model, optimizer = wrap(ranks)
        sampler, used = DividedBatchSampler(DATA[:192], 16, optimizer), []
        for _ in range(2):
            used.append([])
            for rows in sampler:
                model(DATA[rows]).mean().backward()
                ranks.clock.sleep((1, 3)[ranks.rank] * len(rows) / 16)
                optimizer.step(num_samples=len(rows))
                used[-1] += rows
            if ranks.rank == 0:
                assert len(list(sampler)) == 12
        optimizer.finish()
        return used

    for own, other in zip(*SimulatedCluster(2).run(body), strict=True):
        assert sorted(own + other) == list(range(192))
