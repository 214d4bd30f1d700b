"""What a script's hosts compare before one joins."""

import random

import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import TensorDataset

from pushreduce.algorithms.worker.membership.description import describe_optimizer, describe_samples

INPUTS, LABELS = torch.randn(100, 8, generator=torch.Generator().manual_seed(0)), torch.arange(100) % 10


class Augmented(TensorDataset):
    def __init__(self, labels, noise):
        super().__init__(INPUTS, labels)
        self.noise = noise

    def __getitem__(self, row):
        inputs, label = super().__getitem__(row)
        return {"inputs": inputs + self.noise(), "label": label}


@pytest.mark.parametrize(
    "make",
    [
        lambda inputs: TensorDataset(inputs, LABELS),
        lambda inputs: inputs.bfloat16(),
        lambda inputs: inputs.numpy(),
        lambda inputs: [{"text": f"{each[0]:.1f}"} for each in inputs],
        lambda inputs: [(each * 100).long().tolist() for each in inputs],
        lambda inputs: [(Image.fromarray((each * 50).abs().byte().view(2, 4).numpy()), 0) for each in inputs],
    ],
)
def test_other_samples_and_another_order_differ_but_rounding_does_not(make):
    first, *others = (describe_samples(make(each)) for each in (INPUTS, INPUTS * 1.5, INPUTS.flip(0)))
    assert first not in others
    assert describe_samples(make(INPUTS * (1 + 2e-7))) == first


@pytest.mark.parametrize(
    "noise", [lambda: torch.rand(()), random.random, np.random.rand, np.random.default_rng().random]
)
def test_augmentations_do_not_count_and_keep_their_random_numbers(noise):
    first, states = describe_samples(Augmented(LABELS, noise)), (torch.get_rng_state(), random.getstate())
    assert describe_samples(Augmented(LABELS + 1, noise)) != first
    assert torch.equal(torch.get_rng_state(), states[0])
    assert random.getstate() == states[1]
    noise()
    assert describe_samples(Augmented(LABELS, noise)) == first


def test_an_optimizers_arguments_count_but_not_its_kernels_or_its_place_in_a_schedule():
    def described(kind=torch.optim.AdamW, num_steps=0, **keywords):
        optimizer = kind([torch.zeros(1, requires_grad=True)], **keywords)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, 10)
        for _ in range(num_steps):
            optimizer.step()
            schedule.step()
        return describe_optimizer(optimizer)

    assert described(num_steps=3, fused=True) == described()
    assert described(num_steps=3, lr=torch.tensor(1e-3)) == described(lr=torch.tensor(1e-3))
    assert described(betas=(0.9, 0.95))["the optimizer's betas"] == "(0.9, 0.95)"
    assert described(torch.optim.Adam)["the optimizer"] == "Adam"
