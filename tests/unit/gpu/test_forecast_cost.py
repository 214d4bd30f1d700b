"""Counts on the fake GPU what a forecast adds to a step of LoRA. `pytest -s` prints its time and memory."""

import gc
from collections import Counter
from pkgutil import resolve_name

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from sharded_on_one_rank import Weights
from test_gpu_share import KERNEL_SECONDS, MEMORY_BYTES_PER_SECOND, PCIE_BYTES_PER_SECOND, PIECES

from pushreduce.algorithms import spec
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster

SETTINGS = PipeSGDSettings(forecast=True, compression="4bit:hadamard")
SCALE = 128
"""The model and all pieces in which the work is done are this many times as small as the real ones."""
LORA_WEIGHTS = 20 << 20
LORA_STEP_SECONDS = 0.4
"""It is a step of 1.6 s that four hosts divide."""


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    for path in (*PIECES, "algorithms.pipesgd.forecast._MIN_PORTION_ELEMENTS"):
        monkeypatch.setattr(f"pushreduce.{path}", resolve_name(f"pushreduce.{path}") // SCALE)


def count_work(num_matrices, samples_by_step, dtype):
    """Returns the work of two ranks, and the memory of the first beside its weights, gradients and Adam's state."""

    def body(communicator, gpu):
        values = torch.randn(num_matrices, 8, LORA_WEIGHTS // SCALE // num_matrices // 8, dtype=dtype)
        model = Weights(list(values)).to(CUDA)
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        algorithm = build_algorithm("pipesgd", model, optimizer, communicator, SETTINGS, max_grad_norm=1.0)
        for each in model:
            each.grad = each.detach().clone()
        for num_samples in samples_by_step:
            with gpu.step():
                if num_samples or communicator.rank > 0:
                    algorithm.step(8)
                else:
                    algorithm.skip_step()
        algorithm.finish()
        return gpu.work, (gpu.peak_bytes - 4 * values.nbytes) / (4 * values.numel())

    return run_on_fake_gpus(SimulatedCluster(2, ranks_per_host=1), body, copy_seconds=0.0)[0]


def work_of_step(num_matrices, dtype):
    count_work(num_matrices, [8], dtype)  # Only the first run copies the format's constants to the GPU.
    (before, _), (after, copies) = (count_work(num_matrices, [8] * each, dtype) for each in (3, 4))
    return Counter({name: total / 2 for name, total in (after - before).items()}), copies


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_step_launches_no_kernel_per_matrix_and_costs_little(dtype):
    work, copies = work_of_step(16, dtype)
    moved = work["bytes_to_gpu"] + work["bytes_from_gpu"]
    seconds = work["gpu_bytes"] / MEMORY_BYTES_PER_SECOND + moved / PCIE_BYTES_PER_SECOND
    seconds = seconds * SCALE + work["kernels"] * KERNEL_SECONDS
    print(f"{dtype}: {dict(work)}, {1e3 * seconds:.1f} ms for LoRA, {copies:.1f} copies of the weights")
    assert work["kernels"] == work_of_step(4, dtype)[0]["kernels"]
    assert seconds <= 0.025 * LORA_STEP_SECONDS
    assert copies <= spec("pipesgd").memory_model_sizes(SETTINGS) + 0.5


def test_a_forecast_takes_at_most_five_copies_also_on_a_rank_that_idles():
    _, copies = count_work(8, [0, 0, 8], torch.float32)
    assert copies <= 5


def test_a_replaced_forecast_frees_its_memory_without_a_garbage_collection(request):
    gc.disable()
    request.addfinalizer(gc.enable)

    def body(communicator, gpu):
        values = torch.randn(8, 1 << 12)
        model = Weights([values]).to(CUDA)
        model[0].grad = torch.ones_like(model[0])
        before = gpu.num_bytes
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        algorithm = build_algorithm("pipesgd", model, optimizer, communicator, SETTINGS)
        for _ in range(2):
            algorithm.step(8)
        algorithm.finish()
        algorithm.close()
        algorithm.discard_state()
        communicator.barrier()
        return (gpu.num_bytes - before) / values.nbytes

    assert max(run_on_fake_gpus(SimulatedCluster(2, ranks_per_host=1), body, copy_seconds=0.0)) < 0.5
