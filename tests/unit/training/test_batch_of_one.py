"""A batch of one sample is refused only if it leaves BatchNorm with one value per channel."""

from __future__ import annotations

import pytest
import torch

from pushreduce.research.training.model import check_batch_of_one
from pushreduce.workloads import build_workload
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.settings import DataSettings


def workload_of(model: str, image_size: int, batch_size: int | None, num_samples: int = 8):
    data = DataSettings(
        dataset="synthetic",
        model=model,
        batch_size_per_rank=batch_size,
    )
    images = ImageSettings(image_size=image_size, num_synthetic_samples=num_samples)
    return build_workload(data, images, seed=0, rank=0, size=4)


@pytest.mark.parametrize(
    ("model", "image_size", "batch_size"),
    [("cnn", 8, 1), ("resnet18-cifar", 8, 2), ("resnet18-cifar", 16, 1)],
    ids=["no-batch-norm", "two-samples", "several-pixels"],
)
def test_a_trainable_model_is_accepted_and_unchanged(model, image_size, batch_size):
    workload = workload_of(model, image_size, batch_size)
    built = workload.build_model()
    before = {name: tensor.clone() for name, tensor in built.state_dict().items()}
    check_batch_of_one(built, workload)
    assert all(torch.equal(tensor, before[name]) for name, tensor in built.state_dict().items())
    workload.loss(built.train(), next(workload.train_batches())).backward()


@pytest.mark.parametrize(
    ("batch_size", "num_samples"), [(1, 8), (None, 4)], ids=["asked-for", "shards-of-one"]
)
def test_an_untrainable_model_is_refused(batch_size, num_samples):
    workload = workload_of("resnet18-cifar", 8, batch_size, num_samples)
    built = workload.build_model()
    with pytest.raises(ValueError, match="more than 1 value per channel"):
        workload.loss(built.train(), next(workload.train_batches()))
    with pytest.raises(ValueError, match="use --batch-size-per-rank 2"):
        check_batch_of_one(built, workload)
