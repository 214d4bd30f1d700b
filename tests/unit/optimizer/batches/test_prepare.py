"""`prepare` among fixed ranks: what it deals out, how a step counts, and what it refuses."""

from collections import deque
from copy import deepcopy
from itertools import chain, islice

import pytest
import torch
from slow_cases import slow
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    WeightedRandomSampler,
    get_worker_info,
)

from pushreduce import DistributedOptimizer, DividedBatchSampler, mark_loss
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.simulated.communicator import SimulatedCluster

pytestmark = pytest.mark.filterwarnings(r"error::UserWarning:pushreduce\.optimizer\.batches.*")

GENERATOR = torch.Generator().manual_seed(0)
ROWS = range(90)
INPUTS = torch.randn(len(ROWS), 4, generator=GENERATOR, dtype=torch.float64)
LABELS = INPUTS[:, :3].argmax(1)
MASK = torch.rand(len(ROWS), generator=GENERATOR) < 0.6
STREAMING = {"algorithm": "localsgd", "outer": "whitened", "local_steps": 2, "staleness": 1}
AVERAGE_OF_EACH_STEP = {"algorithm": "localsgd", "local_steps": 1}
"""With SGD, the mean of the ranks' steps is the step with the mean of their gradients."""


class Script:
    """A script for one machine if `ranks` is None. Its batches are the numbers of their rows."""

    def __init__(self, ranks, loader=None, *, kind=torch.optim.SGD, **keywords):
        torch.manual_seed(0)
        self.ranks = ranks
        self.rank = ranks.rank if ranks else 0
        self.model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3)).double()
        self.optimizer = kind(self.model.parameters(), 0.05)
        self.loader = loader() if loader else DataLoader(ROWS, 16)
        self.batches = []
        if ranks is not None:
            keywords = keywords or AVERAGE_OF_EACH_STEP
            self.optimizer = DistributedOptimizer(self.optimizer, self.model, communicator=ranks, **keywords)
            self.loader = self.optimizer.prepare(self.loader)

    @property
    def drawn(self):
        return list(chain(*self.batches))

    def train(self, batches=None, loss=cross_entropy, limit=None):
        for rows in self.loader if batches is None else batches:
            self.batches.append(rows.tolist())
            if self.ranks is not None:
                self.ranks.clock.sleep((1, 4)[self.rank] * len(rows) / 16)
            loss(self.model(INPUTS[rows]), LABELS[rows]).backward()
            if limit:
                nn.utils.clip_grad_norm_(self.model.parameters(), limit)
            self.optimizer.step()
            self.optimizer.zero_grad()


def run(loop, *arguments, **keywords):
    def body(ranks):
        loop(script := Script(ranks, *arguments, **keywords))
        script.optimizer.finish()
        script.optimizer.close()
        return script

    return SimulatedCluster(2).run(body)


def assert_like_one_process(loop, *arguments, **keywords):
    loop(alone := Script(None, *arguments, **keywords))
    scripts = run(loop, *arguments, **keywords)
    for each in scripts:
        torch.testing.assert_close(each.model.state_dict(), alone.model.state_dict(), rtol=0, atol=1e-10)
    return scripts


def reading_ahead(batches, count):
    queue = deque()
    for each in batches:
        queue.append(each)
        if len(queue) > count:
            yield queue.popleft()
    yield from queue


@pytest.mark.parametrize(
    ("keywords", "wrapping"),
    [
        ({"algorithm": "auto"}, "remove it and the DistributedOptimizer"),
        ({"algorithm": "allreduce", "compression": "4bit"}, 'optimizer, compression="4bit")'),
        ({"algorithm": "forecast"}, 'DistributedOptimizer(optimizer, model, "forecast")'),
        ({"algorithm": "pipesgd"}, 'DistributedOptimizer(optimizer, model, "pipesgd", ...)'),
        ({"algorithm": "powersgd"}, 'DistributedOptimizer(optimizer, model, "powersgd", ...)'),
    ],
)
def test_an_algorithm_without_local_steps_gets_the_lines_of_a_divided_step_on_all_ranks(keywords, wrapping):
    def body(ranks):
        with pytest.raises(UsageError, match="only for local steps") as raised:
            Script(ranks, **keywords)
        return str(raised.value)

    for message in SimulatedCluster(2).run(body):
        assert wrapping in message
        assert "step = pushreduce.DividedStep(model, optimizer" in message
        assert "step.backward(batch, loss_of)" in message


@pytest.mark.parametrize(
    "keywords",
    [
        STREAMING,
        {"algorithm": "lasgd"},
        {"algorithm": "streaming"},
        {"algorithm": "auto", "outer": "whitened"},
    ],
)
def test_unequal_ranks_get_equal_parts_and_each_sample_once(keywords, capfd):
    first, second = run(lambda script: [script.train() for _ in range(3)], **keywords)
    assert list(map(len, first.batches)) == list(map(len, second.batches)) == 3 * [8, 8, 8, 8, 8, 5]
    assert sorted(first.drawn + second.drawn) == sorted(3 * [*ROWS])
    assert first.optimizer.global_samples == 3 * len(ROWS)
    assert capfd.readouterr().err.count("the loss must be a mean") == 1


def sum_and_mean(logits, labels):
    return mark_loss(cross_entropy(logits, labels, reduction="sum"), "sum") / 8 + logits.mean()


LOSSES = {
    "mean": cross_entropy,
    "marked mean": lambda logits, labels: mark_loss(cross_entropy(logits, labels), len(labels)),
    "marked sum and mean": sum_and_mean,
}


@pytest.mark.parametrize("name", LOSSES)
def test_a_ranks_gradient_stands_for_that_of_the_whole_batch(name):
    assert_like_one_process(lambda script: script.train(loss=LOSSES[name]))


class Unknown(torch.optim.Optimizer):
    """An optimizer that may not suit local steps, so that `streaming` falls back to all-reduce SGD."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.sub_(parameter.grad, alpha=self.param_groups[0]["lr"])


@pytest.mark.parametrize("name", LOSSES)
def test_the_fallback_of_streaming_weighs_unequal_parts_and_clips_their_mean(name):
    first, second = assert_like_one_process(
        lambda script: script.train(loss=LOSSES[name], limit=0.3),
        lambda: DataLoader(ROWS[:78], 11),  # The last batch has a single row.
        kind=Unknown,
        algorithm="streaming",
    )
    assert first.optimizer.name == "allreduce"
    assert (len(first.batches[0]), len(second.batches[0])) == (6, 5)


def test_a_script_that_reads_ahead_keeps_its_count():
    scripts = assert_like_one_process(lambda script: script.train(reading_ahead(script.loader, 2)))
    assert scripts[0].optimizer.global_samples == len(ROWS)


LOADERS = {
    "own generator": lambda: DataLoader(ROWS, 16, shuffle=True, generator=torch.Generator().manual_seed(5)),
    "lists of indices": lambda: DataLoader(
        torch.tensor(ROWS), None, sampler=BatchSampler(RandomSampler(ROWS), 16, drop_last=False)
    ),
    "processes": lambda: DataLoader(ROWS, 16, shuffle=True, num_workers=1, persistent_workers=True),
}


@pytest.mark.slow_except("own generator", "lists of indices")
@pytest.mark.parametrize("name", LOADERS)
def test_ranks_with_other_seeds_draw_one_order_that_changes_with_the_epoch(name):
    def loop(script):
        torch.manual_seed(script.rank)
        for _ in range(2):
            script.train()

    first, second = run(loop, LOADERS[name])
    for epoch in (slice(6), slice(6, 12)):
        assert sorted(chain(*first.batches[epoch], *second.batches[epoch])) == list(ROWS)
    assert first.batches[:6] != first.batches[6:]


def shuffled():
    return DataLoader(ROWS, 16, shuffle=True)


def test_one_rank_may_look_at_batches_anywhere_and_an_evaluation_gets_them_whole():
    def look(script):
        if script.rank == 0:
            list(islice(script.loader, 3))

    def loop(script):
        for _ in range(2):
            look(script)
            for rows in script.loader:
                look(script)
                script.train([rows])
        with script.optimizer.consensus():
            assert sorted(torch.cat(list(script.loader)).tolist()) == list(ROWS)

    first, second = run(loop, lambda: DataLoader(ROWS, 16, shuffle=True))
    assert sorted(first.drawn + second.drawn) == sorted([*ROWS, *ROWS])
    assert first.optimizer.global_samples == 2 * len(ROWS)


@pytest.mark.parametrize("keywords", [STREAMING, {"algorithm": "lasgd"}])
def test_a_rank_that_skips_a_step_drops_only_its_part(keywords):
    def loop(script):
        for epoch in range(3):
            for index, rows in enumerate(script.loader):
                if script.rank == 1 and index == 2 * epoch:
                    script.batches.append(rows.tolist())
                else:
                    script.train([rows])
            with script.optimizer.consensus():
                pass

    first, second = run(loop, shuffled, **keywords)
    assert sorted(first.drawn + second.drawn) == sorted(3 * [*ROWS])
    assert first.optimizer.global_samples == 3 * (len(ROWS) - 8)


def test_a_job_that_resumes_in_an_epoch_gets_its_order_again():
    def begin(script):
        script.train()
        script.train(islice(script.loader, 2))
        script.optimizer.finish()
        script.saved = deepcopy(script.optimizer.state_dict())

    def resume(script):
        script.optimizer.load_state_dict(begun[script.rank].saved)
        script.train(islice(script.loader, 2, None))

    begun = run(begin, shuffled)
    resumed = run(resume, shuffled)
    whole = run(lambda script: [script.train() for _ in range(2)], shuffled)
    assert begun[0].batches + resumed[0].batches == whole[0].batches
    assert resumed[0].optimizer.global_samples == 2 * len(ROWS)


class RandomItems:
    def __len__(self):
        return 64

    def __getitem__(self, _):
        return torch.randint(1 << 40, ())


class RandomStream(IterableDataset):
    def __iter__(self):
        return map(RandomItems().__getitem__, range(64))


@pytest.mark.parametrize(("data", "num_workers"), [(RandomStream, 0), (RandomItems, 0), slow(RandomItems, 1)])
def test_random_samples_differ_between_ranks_and_epochs(data, num_workers):
    seen = set()

    def loop(script):
        for numbers in chain(*[script.loader] * 3):
            seen.update(numbers.tolist())
            torch.rand(1)
            script.train([numbers % len(ROWS)])

    run(loop, lambda: DataLoader(data(), 16, num_workers=num_workers))
    assert len(seen) >= 3 * 64 - 8  # Only the first batch shows that the samples are random.


def test_a_worker_init_fn_that_is_set_after_prepare_leaves_each_rank_its_own_random_samples():
    seen = set()

    def loop(script):
        script.loader.worker_init_fn = abs
        for numbers in script.loader:
            seen.update(numbers.tolist())
            script.train([numbers % len(ROWS)])

    run(loop, lambda: DataLoader(RandomItems(), 16, num_workers=1))
    assert len(seen) == 64


class ShiftableStream(IterableDataset):
    shift = 0

    def __iter__(self):
        return ((row + self.shift) % len(ROWS) for row in ROWS)


def shift_stream(_):
    get_worker_info().dataset.shift = 5


def collate_halves(rows):
    return torch.tensor(rows) // 2


def test_a_stream_is_read_with_the_attributes_that_are_set_after_prepare():
    def loop(script):
        script.loader.worker_init_fn = shift_stream
        script.loader.collate_fn = collate_halves
        script.train()

    assert_like_one_process(loop, lambda: DataLoader(ShiftableStream(), 16, num_workers=1))


def test_a_stream_whose_ranks_set_different_num_workers_after_prepare_is_refused():
    def loop(script):
        script.loader.num_workers = 1 + script.rank
        script.train()

    with pytest.raises(UsageError, match="the same num_workers"):
        run(loop, lambda: DataLoader(ShiftableStream(), 16, num_workers=1))


def test_a_loop_that_begins_an_iteration_for_each_step_gets_new_batches():
    def loop(script):
        for _ in range(4):
            script.train([next(iter(script.loader))])

    first, second = run(loop, lambda: DataLoader(ROWS, 16, shuffle=True))
    batches = [frozenset(own + other) for own, other in zip(first.batches, second.batches, strict=True)]
    assert [len(batch) for batch in set(batches)] == [16] * 4


def test_a_marked_mean_over_nothing_adds_no_gradient():
    def loss(outputs, labels):
        is_counted = labels < 0
        mean = (outputs.sum(1) * is_counted).sum() / is_counted.sum()
        return mark_loss(mean, is_counted.sum()) + cross_entropy(outputs, labels)

    (alone := Script(None)).train()
    for script in run(lambda script: script.train(loss=loss)):
        torch.testing.assert_close(script.model.state_dict(), alone.model.state_dict(), rtol=0, atol=1e-10)


def test_a_loop_that_does_not_use_the_prepared_loader_is_told():
    with pytest.warns(UserWarning, match="without the loader"):
        run(lambda script: script.train(script.loader.original))


def test_passes_without_a_step_that_lose_nothing_are_accepted():
    def loop(script):
        with script.optimizer.consensus():
            assert sum(map(len, script.loader)) == len(ROWS)
        for rows in script.loader:  # This accumulates over more than an epoch.
            script.model(INPUTS[rows]).mean().backward()
        script.optimizer.finish()
        script.train()

    run(loop)


def test_a_plateau_scheduler_gets_the_loss_of_all_ranks():
    def loop(script):
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(script.optimizer)
        loader, prepared = script.optimizer.prepare(DataLoader(ROWS, 16), plateau)
        script.train(loader)
        prepared.step(sum(script.drawn) / len(script.drawn))
        assert isinstance(prepared, type(plateau))
        assert prepared.best == pytest.approx(sum(ROWS) / len(ROWS))

    run(loop)


@pytest.mark.filterwarnings("ignore:the optimizer trains a tensor")
def test_weights_outside_the_model_are_refused():
    def body(ranks):
        model, temperature = nn.Linear(1, 1), nn.Parameter(torch.ones(()))
        plain = torch.optim.SGD([*model.parameters(), temperature])
        optimizer = DistributedOptimizer(plain, model, "lasgd", communicator=ranks)
        batches = iter(optimizer.prepare(DataLoader(ROWS, 16)))

        def step(factor):
            (model(next(batches)[:, None].float()) * factor).mean().backward()
            optimizer.step()

        step(1.0)  # Weights without a gradient are harmless.
        with pytest.raises(UsageError, match=r"outside the model.*ModuleList"):
            step(temperature)

    SimulatedCluster(2).run(body)


def test_unequal_shards_keep_clipping_the_mean_gradient():
    def train(ranks):
        torch.manual_seed(0)
        model = nn.Linear(4, 3).double()
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        if ranks is not None:
            optimizer = DistributedOptimizer(optimizer, model, "allreduce", communicator=ranks)
        for index, batch in enumerate(torch.arange(48).split(16)):
            rows = batch if ranks is None else batch.split([12, 4])[ranks.rank]
            optimizer.zero_grad()
            cross_entropy(model(INPUTS[rows]), LABELS[rows]).backward()
            if index:  # The first step shows that the ranks' sizes differ.
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step(**({} if ranks is None else {"num_samples": len(rows)}))
        return model.state_dict()

    torch.testing.assert_close(SimulatedCluster(2).run(train), [train(None)] * 2)


def test_a_sampler_in_place_of_the_data_set_draws_the_indices():
    def body(ranks):
        model = nn.Linear(1, 1)
        plain = torch.optim.SGD(model.parameters())
        optimizer = DistributedOptimizer(plain, model, "allreduce", divide_batches=True, communicator=ranks)
        weighted = WeightedRandomSampler(MASK.double(), int(MASK.sum()), replacement=False)
        return list(chain(*DividedBatchSampler(weighted, 16, optimizer)))

    assert set(chain(*SimulatedCluster(2).run(body))) == set(MASK.nonzero().flatten().tolist())


@pytest.mark.parametrize(
    ("loader", "remedy"),
    [
        (lambda _: [INPUTS], "pass the DataLoader"),
        (lambda _: DataLoader(ROWS, None), "yield single samples"),
        (lambda _: DataLoader(ROWS, 1), "raise batch_size from 1 to 2"),
        (lambda rank: DataLoader(ROWS, 8, sampler=DistributedSampler(ROWS, 2, rank)), "shuffle=True"),
        (lambda rank: DataLoader(ROWS, 8 + rank), "the batch size differs"),
        (lambda rank: DataLoader(ROWS[rank::2], 8), "the training data differs"),
        (lambda rank: DataLoader(ROWS, 8, sampler=ROWS[rank::2]), "draw different batches"),
    ],
)
def test_a_loader_that_is_not_one_machines_gets_a_remedy_on_all_ranks(loader, remedy):
    def body(ranks):
        with pytest.raises(ValueError, match=remedy):
            Script(ranks, lambda: loader(ranks.rank)).train()

    SimulatedCluster(2).run(body)
