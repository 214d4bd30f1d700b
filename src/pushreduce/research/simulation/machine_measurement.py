"""Measures the figures of a `Machine`: the speed of arithmetic, and how much background work slows it down.

All ranks measure at the same time, because in training they also share their hosts' memory and cores.
"""

from __future__ import annotations

import statistics
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.compressed_average import CompressedAverage
from pushreduce.communication.interface.stages import Hosts, run_alone
from pushreduce.communication.runtime.devices.gpus import synchronise
from pushreduce.communication.simulated.cluster.encoding import FLOAT32
from pushreduce.communication.simulated.cluster.machine import PRODUCT_RANK, Machine
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.work import ADD
from pushreduce.compression.formats import format_named
from pushreduce.compression.matrices import times

_NUM_MATRICES, _SIDE = 16, 1024
"""The number of square matrices in a timed tensor, and the length of their sides.

The tensors have 64 MiB each, which exceeds the caches.
"""
_NUM_ENCODED = 1 << 22
_FORMATS = {
    "half_precision": "bfloat16",
    "quantised": "2bit",
    "rotated": "2bit:hadamard",
    "top_k": "topk:0.03",
}
_FIGURE_SHARE = 0.005
"""The fraction of the time budget for each figure."""
_LONGEST_SECONDS = 0.5
"""The limit of a figure's time."""
_MIN_REPETITIONS = 3
_NUM_SMALL_OPERATIONS = 100


def measure_machine(
    communicator: Communicator, model: ClusterModel, device: torch.device, *, budget_seconds: float
) -> Machine:
    """Returns the median of the ranks' figures. It is collective.

    Args:
        model: the calibrated network, which decides how much can be sent in the time.
        budget_seconds: the time for the whole calibration, of which this takes about a tenth.
    """
    seconds = min(_FIGURE_SHARE * budget_seconds, _LONGEST_SECONDS)
    timed = partial(_median_seconds, device=device, seconds=seconds)
    random = partial(torch.randn, generator=torch.Generator(device).manual_seed(0), device=device)
    values = random(_NUM_ENCODED)
    matrices = values.repeat(_NUM_MATRICES * _SIDE**2 // _NUM_ENCODED).view(-1, _SIDE, _SIDE)
    others = matrices.clone()
    factors = random(_NUM_MATRICES, _SIDE, PRODUCT_RANK)
    small = random(1)
    square = random(2048, 2048) if device.type == "cuda" else random(384, 384)

    def three_products() -> None:
        times(matrices, factors)
        times(matrices.mT, factors)
        others.baddbmm_(factors, factors.mT)

    def small_operations() -> None:
        for _ in range(_NUM_SMALL_OPERATIONS):
            small.view(1).mul(small)

    def compute() -> None:
        """Stands for a few milliseconds of a training step."""
        torch.mm(square, square)
        synchronise(device)

    communicator.barrier()
    figures = {
        "memory_seconds_per_byte": timed(lambda: others.add_(matrices)) / (ADD * matrices.nbytes),
        "product_seconds_per_byte": timed(three_products) / (3 * matrices.nbytes),
        "operation_seconds": timed(small_operations) / _NUM_SMALL_OPERATIONS,
        "flop_seconds": timed(compute) / (2 * len(square) ** 3),
    }
    for codec, name in _FORMATS.items():
        residual, mean = others.view(-1)[: 2 * _NUM_ENCODED].chunk(2)
        average = CompressedAverage(residual, format_named(name), mean, Hosts([0], 0))
        # Without new values, the residual would shrink to zeros and denormal numbers, which have other speeds.
        coding = timed(partial(_run_alone, average), prepare=partial(residual.copy_, values))
        figures[f"{codec}_seconds_per_byte"] = coding / values.nbytes
    figures["background_share"] = _background_share(communicator, compute, seconds)
    figures["network_seconds_per_byte"] = _network_seconds_per_byte(
        communicator, model, compute, matrices, seconds
    )
    of_ranks = communicator.allgather(figures)
    return Machine(**{name: statistics.median(of_rank[name] for of_rank in of_ranks) for name in figures})


def _run_alone(average: CompressedAverage) -> None:
    for lane in average.lanes(average.write_mean):
        run_alone(lane, average.device)


def _background_share(communicator: Communicator, compute: Callable[[], None], seconds: float) -> float:
    """Returns the time that `compute` loses for each second of the same work in another thread."""
    communicator.barrier()
    alone, _ = _mean_seconds(compute, _after(seconds))
    has_ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        background = pool.submit(_mean_seconds, compute, has_ended.is_set)
        try:
            shared, _ = _mean_seconds(compute, _after(2 * seconds))
        finally:
            has_ended.set()
        background.result()
    return min(1.0, max(0.0, shared / alone - 1.0))


def _network_seconds_per_byte(
    communicator: Communicator,
    model: ClusterModel,
    compute: Callable[[], None],
    memory: torch.Tensor,
    seconds: float,
) -> float:
    """Returns the time that `compute` loses while averages are in flight, per byte that this rank sends."""
    num_elements = max(1 << 18, round(3 * seconds * model.link_bits_per_second / 32))
    buffer = memory.view(-1)[:num_elements]
    losses = []
    for _ in range(_MIN_REPETITIONS):
        communicator.barrier()
        alone, _ = _mean_seconds(compute, _after(seconds))
        handle = communicator.average_async(buffer, "calibrate.background", out=buffer)
        shared, count = _mean_seconds(compute, handle.done)
        handle.wait()
        losses.append((shared - alone) * count)
    return max(0.0, statistics.median(losses)) / FLOAT32.sent_bytes(buffer.nbytes, communicator.size)


def _mean_seconds(compute: Callable[[], None], is_over: Callable[[], bool]) -> tuple[float, int]:
    """Calls `compute` at least once and until `is_over()`. Returns the mean time of a call, and their number."""
    start = time.perf_counter()
    count = 0
    while count == 0 or not is_over():
        compute()
        count += 1
    return (time.perf_counter() - start) / count, count


def _median_seconds(
    operation: Callable[[], object],
    *,
    device: torch.device,
    seconds: float,
    prepare: Callable[[], object] = lambda: None,
) -> float:
    """Repeats `operation` for about `seconds`, and returns the median time. `prepare` runs untimed before each call."""
    is_over = _after(seconds)
    found: list[float] = []
    while len(found) < _MIN_REPETITIONS or not is_over():
        prepare()
        synchronise(device)
        start = time.perf_counter()
        operation()
        synchronise(device)
        found.append(time.perf_counter() - start)
    return statistics.median(found)


def _after(seconds: float) -> Callable[[], bool]:
    deadline = time.perf_counter() + seconds
    return lambda: time.perf_counter() >= deadline
