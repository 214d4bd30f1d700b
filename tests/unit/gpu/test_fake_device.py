"""The fake GPU catches each kind of mistake that the other tests here rely on it to catch."""

from __future__ import annotations

from copy import deepcopy

import pytest
import torch
from fake_device import CUDA, paged_like, run_on_fake_gpus
from torch import nn

from pushreduce.communication.interface.host_copy import HostCopy
from pushreduce.communication.simulated.communicator import SimulatedCluster


def num_waits(action) -> int:
    def body(communicator, gpu):
        tensor = torch.ones(100, device=CUDA)
        with gpu.step():
            gpu.compute(1.0)
            action(tensor)
        return gpu.waits[0].total()

    return run_on_fake_gpus(SimulatedCluster(1), body)[0]


def start_download(tensor):
    return torch.empty(100, pin_memory=True).copy_(tensor, non_blocking=True)


@pytest.mark.parametrize(
    "action",
    [
        lambda tensor: tensor.sum().item(),
        lambda tensor: bool(tensor.any()),
        lambda tensor: tensor.tolist(),
        lambda tensor: tensor.cpu(),
        lambda tensor: tensor.nonzero(),
        lambda tensor: tensor[[1, 2]],
        lambda tensor: tensor.new_tensor([1.0]),
        lambda tensor: torch.equal(tensor, tensor),
        lambda tensor: torch.tensor([1.0], device=CUDA),
        lambda tensor: tensor.copy_(torch.ones(100), non_blocking=True),  # The source is not pinned.
        lambda tensor: torch.empty(100, pin_memory=True).copy_(tensor),
        lambda tensor: HostCopy(tensor).wait(),
        lambda tensor: torch.cuda.synchronize(),
    ],
)
def test_a_wait_for_the_current_step_is_counted(action) -> None:
    assert num_waits(action) == 1


@pytest.mark.parametrize(
    "action",
    [
        lambda tensor: tensor.mul_(torch.tensor(2.0)),
        lambda tensor: torch.ones(100).pin_memory().to(CUDA, non_blocking=True) + tensor,
        start_download,
        lambda tensor: paged_like(tensor).add_(tensor),
    ],
)
def test_queued_work_is_no_wait(action) -> None:
    assert num_waits(action) == 0


def test_a_wait_for_an_earlier_step_takes_time_but_is_not_counted() -> None:
    def body(communicator, gpu):
        with gpu.step():
            gpu.compute(1.0)
            copy = HostCopy(torch.ones(3, device=CUDA))
        with gpu.step():
            gpu.compute(1.0)
            assert copy.wait().tolist() == [1.0] * 3
        return communicator.clock.now(), gpu.waits

    assert run_on_fake_gpus(SimulatedCluster(1), body) == [(1.0, [{}, {}])]


@pytest.mark.parametrize(
    "action",
    [
        lambda tensor: tensor.to("cuda:1"),
        lambda tensor: torch.zeros(1, device=torch.device("cuda", 1)),
        lambda tensor: torch.cuda.set_device(1),
    ],
)
def test_a_rank_sees_only_one_gpu(action) -> None:
    with pytest.raises(RuntimeError, match="invalid device ordinal"):
        num_waits(action)


def read_on_side_stream(tensor, *, waits: bool, records: bool) -> None:
    doubled, side = 2 * tensor, torch.cuda.Stream()
    if waits:
        side.wait_stream(torch.cuda.current_stream())
    if records:
        doubled.record_stream(side)
    with torch.cuda.stream(side):
        doubled.sum()


def overwrite_upload(tensor) -> None:
    pinned = torch.ones(100).pin_memory()
    tensor.copy_(pinned, non_blocking=True)
    pinned.zero_()


@pytest.mark.parametrize(
    ("action", "fault"),
    [
        (lambda tensor: tensor + torch.ones(100), "add mixes devices"),
        (lambda tensor: nn.Linear(100, 2)(tensor), "mixes devices"),
        (lambda tensor: deepcopy(paged_like(tensor)).add_(tensor), "add_ mixes devices"),
        (lambda tensor: start_download(tensor).tolist(), "the host uses memory"),
        (lambda tensor: start_download(tensor).sum(), "the host uses memory"),
        (overwrite_upload, "the host uses memory"),
        (lambda tensor: read_on_side_stream(tensor, waits=False, records=True), "a stream uses memory"),
        (lambda tensor: read_on_side_stream(tensor, waits=True, records=False), "memory is freed"),
    ],
)
def test_a_mistake_fails_the_run(action, fault) -> None:
    with pytest.raises(AssertionError, match=fault):
        num_waits(action)
