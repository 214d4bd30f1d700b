"""Whatever a loop's habits and the ranks' speeds, a prepared loop ends with the weights of one process."""

import copy
import random
from dataclasses import dataclass, replace
from itertools import islice

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, WeightedRandomSampler

from pushreduce import DistributedOptimizer, mark_loss
from pushreduce.communication.simulated.communicator import SimulatedCluster

pytestmark = pytest.mark.filterwarnings(
    r"error::UserWarning:pushreduce\.optimizer\.batches.*(weighing|edits|divided_loop)"
)

EPOCHS = 2
CLASS_WEIGHTS = torch.tensor([1.0, 5.0, 9.0], dtype=torch.float64)


class Stream(IterableDataset):
    def __init__(self, data):
        self.data = data

    def __iter__(self):
        return (self.data[each] for each in torch.randperm(len(self.data)))


class Groups:
    """A batch sampler whose batches differ in size."""

    def __init__(self, size):
        self.size = size

    def __iter__(self):
        return iter([each.tolist() for each in torch.randperm(self.size).tensor_split([9, 21, 28, 42, 50])])


LOADERS = {
    "in order": lambda data: DataLoader(data, 12),
    "shuffled": lambda data: DataLoader(data, 12, shuffle=True, drop_last=True),
    "weighted": lambda data: DataLoader(data, 12, sampler=WeightedRandomSampler(range(len(data)), len(data))),
    "grouped": lambda data: DataLoader(data, batch_sampler=Groups(len(data))),
    "stream": lambda data: DataLoader(Stream(data), 12),
}


def masked_mean(logits, labels):
    return functional.cross_entropy(logits, labels, reduction="none").sum() / (labels >= 0).sum()


LOSSES = {
    "mean": functional.cross_entropy,
    "class weights": lambda *both: functional.cross_entropy(*both, CLASS_WEIGHTS),
    "smoothed": lambda *both: functional.cross_entropy(*both, label_smoothing=0.2),
    "by hand": masked_mean,
    "sum": lambda *both: mark_loss(functional.cross_entropy(*both, reduction="sum"), "sum") / 12,
}


@dataclass(frozen=True)
class Habits:
    seed: int = 0
    slowness: tuple = (1, 4)
    algorithm: str = "allreduce"
    loader: str = "shuffled"
    loss: str = "mean"
    masked_share: float = 0.0
    accumulation: int = 1
    clips: bool = False
    skips: str = "before forward"
    """Where the loop leaves a batch that has no labels."""
    looks: bool = False
    stop_after: int | None = None
    """The step after which the job is resumed on other ranks."""


def train(habits, ranks=None, saved=None):
    """Returns the state at the end, or after `stop_after` steps."""
    torch.manual_seed(habits.seed)
    inputs = torch.randn(61 + habits.seed % 9, 4, dtype=torch.float64)
    labels = inputs[:, :3].argmax(1).masked_fill(torch.rand(len(inputs)) < habits.masked_share, -100)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3)).double()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=0.01)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.3, total_steps=13)
    loader = LOADERS[habits.loader](TensorDataset(inputs, labels))
    if ranks is not None:
        optimizer = DistributedOptimizer(optimizer, model, habits.algorithm, communicator=ranks)
        loader, scheduler = optimizer.prepare(loader, scheduler)
    parts = model, optimizer, scheduler
    if habits.looks:
        next(iter(loader))
    first_epoch = first_index = 0
    if saved is not None:
        *states, random_state, first_epoch, first_index = copy.deepcopy(saved)
        for part, state in zip(parts, states, strict=True):
            part.load_state_dict(state)
        torch.set_rng_state(random_state)

    def state_at(*place):
        if ranks is not None:
            optimizer.finish()
        state = copy.deepcopy([*(each.state_dict() for each in parts), *place])
        if ranks is not None:
            optimizer.close()
        return state

    for epoch in range(first_epoch, EPOCHS):
        random_state = torch.get_rng_state()
        for index, (x, y) in islice(enumerate(loader), first_index * (epoch == first_epoch), None):
            if index % habits.accumulation == 0:
                optimizer.zero_grad()
                if saved is None and index and scheduler.last_epoch == habits.stop_after:
                    return state_at(random_state, epoch, index)
            if ranks is not None:
                ranks.clock.sleep(habits.slowness[ranks.rank] * len(x) / 12)
                torch.rand(ranks.rank)  # Dropout separates the ranks' generators.
            is_empty = bool((y < 0).all())
            if is_empty and habits.skips == "before forward":
                continue
            loss = LOSSES[habits.loss](model(x), y)
            if is_empty and habits.skips == "before backward":
                continue
            if not is_empty:
                (loss / habits.accumulation).backward()
            if (index + 1) % habits.accumulation == 0:
                if habits.clips:
                    nn.utils.clip_grad_norm_(model.parameters(), 0.2)
                optimizer.step()
                scheduler.step()
    return state_at(torch.get_rng_state(), EPOCHS, 0)


def on_ranks(habits, saved=None):
    cluster = SimulatedCluster(len(habits.slowness), seed=habits.seed, jitter=3.0)
    return cluster.run(lambda ranks: train(habits, ranks, saved))


def assert_like_one_process(habits):
    weights, _, schedule, *_ = train(replace(habits, stop_after=None))
    states = on_ranks(habits)
    if habits.stop_after is not None:
        states = on_ranks(replace(habits, slowness=(2, *habits.slowness)), states[0])
    for state in states:
        torch.testing.assert_close(state[0], weights, rtol=0, atol=1e-10)
        assert state[2]["last_epoch"] == schedule["last_epoch"]


def draw_habits(seed):
    choice = random.Random(seed).choice
    return Habits(
        seed=seed,
        slowness=tuple(choice([1, 1, 2, 5, 20]) for _ in range(choice([2, 2, 3]))),
        algorithm=choice(["allreduce"] * 5 + ["auto"]),
        loader=choice(list(LOADERS)),
        loss=choice(list(LOSSES)),
        masked_share=choice([0.0, 0.5, 0.8]),
        accumulation=choice([1, 2, 3]),
        clips=choice([False, True]),
        skips=choice(["before forward", "before backward", "only backward"]),
        looks=choice([False, True]),
        stop_after=choice([None, None, 1, 3, 7]),
    )


@settings(derandomize=True)
@given(st.integers(0, 1 << 20).map(draw_habits))
def test_a_loop_gets_the_weights_of_one_process(habits):
    assert_like_one_process(habits)
