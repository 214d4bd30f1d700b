"""Checks mixed batches against the definitions of mixup and CutMix, and that they depend only on the position."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice

import pytest
import torch
from torch.nn.functional import one_hot

from pushreduce.workloads import build_workload
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.interface import Workload
from pushreduce.workloads.settings import DataSettings

PLAIN = ImageSettings(image_size=8, num_synthetic_samples=96, num_synthetic_classes=5)
MIXED = {
    "mixup": replace(PLAIN, mixup_alpha=0.5),
    "cutmix": replace(PLAIN, cutmix_alpha=1.0),
    "both": replace(PLAIN, mixup_alpha=0.5, cutmix_alpha=1.0),
}


def workload(own: ImageSettings) -> Workload:
    data = DataSettings(dataset="synthetic", batch_size_per_rank=12)
    return build_workload(data, own, seed=3, rank=1, size=2)


@pytest.mark.parametrize("kind", list(MIXED))
def test_images_and_labels_are_mixed_in_the_same_ratio(kind: str) -> None:
    of_mixup, num_batches = 0, 12
    plain, mixed = workload(PLAIN).train_batches(), workload(MIXED[kind]).train_batches()
    for before, after in islice(zip(plain, mixed, strict=True), num_batches):
        first, second = before.inputs, before.inputs.roll(1, 0)
        classes = one_hot(before.targets, 5).float()
        assert after.num_samples == 12
        pasted = (after.inputs == second).all(dim=1)  # One value per pixel.
        if bool((after.inputs == first).all(dim=1).logical_or(pasted).all()):
            share = 1.0 - float(pasted[0].float().mean())
            assert bool((pasted == pasted[0]).all()), "one rectangle for all images of a batch"
        else:
            of_mixup += 1
            share = float(
                ((after.inputs - second) * (first - second)).sum() / (first - second).square().sum()
            )
            torch.testing.assert_close(after.inputs, share * first + (1 - share) * second, rtol=0, atol=1e-5)
        torch.testing.assert_close(
            after.targets, share * classes + (1 - share) * classes.roll(1, 0), rtol=0, atol=1e-5
        )
    assert {"mixup": of_mixup == num_batches, "cutmix": of_mixup == 0, "both": 0 < of_mixup < 12}[kind]


def test_a_mixed_stream_resumes_exactly_and_leaves_the_global_generator_alone() -> None:
    expected = list(islice(workload(MIXED["both"]).train_batches(), 6))
    state = torch.get_rng_state()
    stopped = workload(MIXED["both"]).train_batches()
    next(stopped), next(stopped)
    resumed = workload(MIXED["both"]).train_batches()
    resumed.load_state_dict(stopped.state_dict())
    for batch, undisturbed in zip(islice(resumed, 4), expected[2:], strict=True):
        assert torch.equal(batch.inputs, undisturbed.inputs)
        assert torch.equal(batch.targets, undisturbed.targets)
    assert torch.equal(torch.get_rng_state(), state)
    shares = {float(batch.targets[batch.targets > 0].min()) for batch in expected}
    assert len(shares) >= 5, "one for each batch, although two boxes of CutMix may have the same area"


def test_validation_images_are_not_mixed() -> None:
    batch = next(workload(MIXED["both"]).validation_batches())
    assert torch.equal(batch.inputs, next(workload(PLAIN).validation_batches()).inputs)
    assert batch.targets.dtype == torch.int64
