"""The habits of ordinary loops, met by pushreduce's samplers, ranks at their own pace and weights outside the model."""

import copy
import io
import warnings
from collections import Counter, deque
from itertools import islice

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, random_split
from tqdm import tqdm

import pushreduce
from pushreduce.communication.interface.errors import CoordinationError, UsageError
from pushreduce.communication.simulated.communicator import SimulatedCluster

OWN = {"algorithm": "localsgd", "outer": "whitened", "local_steps": 2, "staleness": 1, "pace": "own"}
NUM_SAMPLES, NUM_EPOCHS = 160, 2


class Script:
    def __init__(self, communicator, **keywords):
        self.ranks, self.model, self.used = communicator, nn.Linear(2, 2), []
        self.optimizer = pushreduce.DistributedOptimizer(
            torch.optim.SGD(self.model.parameters(), 0.01),
            self.model,
            communicator=communicator,
            **(keywords or OWN),
        )
        self.sampler = pushreduce.SharedBatchSampler(range(NUM_SAMPLES), 4, self.optimizer)

    def train(self, batch, steps=True):
        self.model(torch.ones(2)).sum().backward()
        self.ranks.clock.sleep(0.1 + 0.2 * self.ranks.rank)
        self.used += batch
        if steps:
            self.optimizer.step(num_samples=len(batch))
            self.optimizer.zero_grad()

    def loader(self, ahead):
        """It draws as a DataLoader with processes does."""
        batches = iter(self.sampler)
        waiting = deque(islice(batches, ahead))
        while waiting.extend(islice(batches, 1)) or waiting:
            yield waiting.popleft()


def run(habit, **keywords):
    """Returns how often each sample was used, and the warnings."""

    def body(communicator):
        habit(script := Script(communicator, **keywords))
        script.optimizer.finish()
        return script.used

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        used = SimulatedCluster(2).run(body)
    return Counter(used[0] + used[1]), " ".join(str(each.message) for each in caught)


def look_first(script, ahead):
    next(script.loader(ahead))


def look_twice_on_one_rank_and_keep_the_iterator(script, ahead):
    for _ in range(2 * (script.ranks.rank == 0)):
        script.kept = script.loader(min(ahead, 2))
        next(script.kept)


def stop_after_some_steps(script, ahead):
    for batch in islice(script.loader(ahead), 5):
        script.train(batch)


def warm_up_for_one_step(script, ahead):
    script.train(next(script.loader(ahead)))


def accumulate_from_new_iterators(script, ahead):
    for index in range(6):
        script.train(next(script.loader(ahead)), steps=index % 2 == 1)


def stop_before_a_step_of_two_batches(script, ahead):
    for index, batch in enumerate(script.loader(ahead)):
        if index == 7 - 2 * script.ranks.rank:
            break
        script.train(batch, steps=index % 2 == 1)


@pytest.mark.slow_except("look_first-3", "stop_before_a_step_of_two_batches-0")
@pytest.mark.parametrize("ahead", [0, 3])
@pytest.mark.parametrize(
    "before",
    [
        look_first,
        look_twice_on_one_rank_and_keep_the_iterator,
        stop_after_some_steps,
        warm_up_for_one_step,
        accumulate_from_new_iterators,
        stop_before_a_step_of_two_batches,
    ],
)
def test_batches_that_were_drawn_in_vain_come_again(before, ahead):
    def habit(script):
        before(script, ahead)
        for epoch in range(NUM_EPOCHS):
            script.sampler.set_epoch(epoch)
            for batch in script.loader(ahead):
                script.train(batch)

    assert run(habit) == (dict.fromkeys(range(NUM_SAMPLES), NUM_EPOCHS), "")


def test_a_look_from_inside_the_loop_and_a_new_iterator_for_each_step_lose_nothing():
    def habit(script):
        for _ in range(3):
            script.train(next(script.loader(0)))
        for index, batch in enumerate(script.sampler):
            if index == 2:
                next(script.loader(2))
            script.train(batch)

    assert run(habit) == (dict.fromkeys(range(NUM_SAMPLES), 1), "")


def test_the_length_is_refused_in_a_way_that_progress_bars_understand():
    def habit(script):
        loader = DataLoader(range(NUM_SAMPLES), batch_sampler=script.sampler)
        with pytest.raises(UsageError, match=r"has no length.*global_samples.*prepare"):
            len(loader)
        assert script.sampler
        for batch in tqdm(loader, file=io.StringIO()):
            script.train(batch.tolist())

    assert run(habit)[0] == dict.fromkeys(range(NUM_SAMPLES), 1)


@pytest.mark.slow_except("by hand-True")
@pytest.mark.parametrize(
    ("kind", "is_wrong"),
    [
        ("by step", True),
        ("by step, logged", True),
        ("by hand", True),
        ("by samples", False),
        ("by epoch", False),
    ],
)
def test_a_schedule_that_counts_one_ranks_steps_gets_a_warning(kind, is_wrong):
    def habit(script):
        optimizer = script.optimizer
        factor = (
            (lambda _: 1 / (1 + optimizer.global_samples))
            if kind == "by samples"
            else lambda step: 0.99**step
        )
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
        for _ in range(4):
            for batch in script.loader(2):
                script.train(batch)
                if kind == "by hand":
                    optimizer.param_groups[0]["lr"] *= 0.99
                elif kind != "by epoch":
                    schedule.step()
                assert "logged" not in kind or optimizer.global_samples
            if kind == "by epoch":
                schedule.step()

    said = run(habit)[1]
    assert ("global_samples" in said and "prepare()" in said) if is_wrong else not said


def test_a_call_every_so_many_steps_is_blamed_on_the_pace():
    def habit(script):
        for index, batch in enumerate(script.sampler):
            script.train(batch)
            if index % 5 == 0:
                pushreduce.mean(1.0, communicator=script.ranks)

    with pytest.raises(CoordinationError, match=r"at their own pace.*between epochs.*prepare"):
        run(habit)


@pytest.mark.parametrize("is_added_later", [False, True])
@pytest.mark.parametrize("keywords", [{"algorithm": "allreduce"}, {"algorithm": "lasgd"}, OWN])
def test_weights_outside_the_model_are_each_ranks_own_as_under_ddp(keywords, is_added_later):
    torch.manual_seed(0)
    first, heads = nn.Linear(2, 2).double(), [nn.Linear(2, 1).double() for _ in range(2)]

    def loss_of(model, head, rank):
        return head(model(torch.full((2,), 1.0 + rank).double())).square().sum()

    def body(communicator):
        model, head = copy.deepcopy((first, heads[communicator.rank]))
        inner = torch.optim.SGD([*model.parameters(), *([] if is_added_later else head.parameters())], 0.01)
        optimizer = pushreduce.DistributedOptimizer(inner, model, communicator=communicator, **keywords)
        if is_added_later:
            optimizer.add_param_group({"params": head.parameters()})
        for _ in range(4):
            optimizer.zero_grad()
            loss_of(model, head, communicator.rank).backward()
            optimizer.step()
        with optimizer.consensus():
            return model.weight.detach().clone(), head.weight.detach()

    with pytest.warns(
        UserWarning, match=r"shape \(1, 2\).*each rank keeps its own, as under DDP.*ModuleList"
    ):
        found = SimulatedCluster(2).run(body)
    assert torch.equal(found[0][0], found[1][0])
    assert not any(torch.equal(own, head.weight) for (_, own), head in zip(found, heads, strict=True))
    if keywords["algorithm"] == "allreduce":
        optimizer = torch.optim.SGD(nn.ModuleList([first, *heads]).parameters(), 0.01)
        for _ in range(4):
            optimizer.zero_grad()
            sum(loss_of(first, head, rank) for rank, head in enumerate(heads)).backward()
            for each in first.parameters():
                each.grad /= 2
            optimizer.step()
        torch.testing.assert_close(found, [(first.weight, head.weight) for head in heads])


def test_a_split_that_differs_between_the_ranks_is_refused():
    def body(communicator):
        model = nn.Linear(2, 2)
        plain = torch.optim.SGD(model.parameters())
        optimizer = pushreduce.DistributedOptimizer(plain, model, communicator=communicator, **OWN)

        def sampler(seed):
            data, _ = random_split(range(20), [16, 4], torch.Generator().manual_seed(seed))
            return pushreduce.SharedBatchSampler(data, 4, optimizer)

        with pytest.raises(UsageError, match="split with the same seed"):
            sampler(communicator.rank)
        assert sampler(0).num_batches == 4
        optimizer.close()

    SimulatedCluster(2).run(body)
