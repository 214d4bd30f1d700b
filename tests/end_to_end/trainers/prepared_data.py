"""The model and the loaders with which trainers on two ranks are compared with one process."""

from importlib.util import find_spec

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, Sampler, TensorDataset, WeightedRandomSampler

SIZE = 67
BATCH_SIZE = 11
"""Two ranks get unequal parts at any speeds, and the last of the seven batches is too small to divide."""
INPUTS = torch.randn(SIZE, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
DATA = TensorDataset(INPUTS, torch.arange(SIZE))
HAS_TORCHDATA = find_spec("torchdata") is not None


class Stream(IterableDataset):
    def __iter__(self):
        return (DATA[row] for row in torch.randperm(SIZE))


class ByEpoch(Sampler):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(torch.arange(SIZE).roll(5 * self.epoch).tolist())


class UnevenBatches:
    def __init__(self):
        self.sampler = ByEpoch()

    def __iter__(self):
        return (each.tolist() for each in torch.tensor([*self.sampler]).split([21, 9, 30, 7]))

    def __len__(self):
        return 4


def shuffled(**options):
    return DataLoader(DATA, BATCH_SIZE, shuffle=True, **options)


def with_workers():
    return shuffled(num_workers=1)


def weighted():
    return DataLoader(DATA, BATCH_SIZE, sampler=WeightedRandomSampler(range(SIZE), 40))


def uneven():
    return DataLoader(DATA, batch_sampler=UnevenBatches())


def stream():
    return DataLoader(Stream(), BATCH_SIZE)


def stateful():
    from torchdata.stateful_dataloader import StatefulDataLoader

    return StatefulDataLoader(DATA, BATCH_SIZE, shuffle=True)


def new_model():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4)).double()


def losses_of(model, inputs):
    return (model(inputs) - inputs.sin()).square().sum(1)


def assert_same(name, actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-9, msg=lambda text: f"{name}: {text}")
