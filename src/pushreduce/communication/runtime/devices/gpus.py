"""The GPUs that this process can use, and streams on them that do not queue behind a step's computation.

`torch.cuda.device_count()` asks the driver's management library, so it also counts GPUs on which CUDA cannot start,
for example because the driver is too old. Any other call to `torch.cuda` would then raise an error. CUDA does start
on a GPU that PyTorch was not compiled for, and only the first kernel fails.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import torch

from pushreduce.communication.interface import pinned_memory

_HIGH_PRIORITY = -1
_FOR_ALL_GPUS = 1
"""The flag `cudaHostRegisterPortable`."""


def num_started_gpus() -> int:
    """Returns the number of GPUs on which CUDA starts."""
    count = torch.cuda.device_count()
    return count if count > 0 and torch.cuda.is_available() else 0


def num_usable_gpus() -> int:
    """Returns the number of GPUs on which this process can compute."""
    return sum(map(_has_kernels, range(num_started_gpus())))


def driver_problem(local_rank: int = 0) -> str:
    """Returns the cause and the remedy if the driver or PyTorch's build does not fit a rank's GPU, and otherwise ""."""
    if torch.cuda.device_count() == 0 or gpu_of(local_rank) is not None:
        return ""
    if count := num_started_gpus():
        index = local_rank % count
        major, minor = torch.cuda.get_device_capability(index)
        return (
            f"GPU {index} ({torch.cuda.get_device_name(index)}) is sm_{major}{minor}, but torch {torch.__version__} "
            f"has kernels only for {', '.join(torch.cuda.get_arch_list())}: install a torch for a CUDA version that "
            "supports this GPU, or hide it with CUDA_VISIBLE_DEVICES"
        )
    return (
        f"PyTorch finds a GPU but cannot start CUDA {torch.version.cuda}, usually because the NVIDIA driver is too "
        "old: update the driver, or install a torch for the CUDA version that nvidia-smi shows"
    )


def gpu_of(local_rank: int) -> torch.device | None:
    """Returns the GPU of the rank with this index on its host, or None if it has no usable GPU."""
    count = num_started_gpus()
    # Slurm may show each rank only its own GPU.
    return torch.device("cuda", local_rank % count) if count and _has_kernels(local_rank % count) else None


def _has_kernels(index: int) -> bool:
    """Returns whether PyTorch was compiled for a GPU. A build that lists no NVIDIA targets, as for ROCm, is trusted."""
    targets = re.findall(r"(sm|compute)_(\d+)(\d)([af]?)", " ".join(torch.cuda.get_arch_list()))
    for kind, major, minor, suffix in targets:
        own = torch.cuda.get_device_capability(index)
        built = (int(major), int(minor))
        # Machine code also runs on later GPUs of its major version, and plain PTX on all later ones. "a" means neither.
        is_portable = suffix != "a" and (own[0] == built[0] or (kind, suffix) == ("compute", ""))
        if own == built or (own > built and is_portable):
            return True
    return not targets


class SideStream:
    """A stream of high priority on the GPU `device`.

    PyTorch reuses a freed tensor's memory without regard to other streams. Keep every tensor that was allocated outside
    a block and used inside it until a `mark` after the block has been reached.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device, priority=_HIGH_PRIORITY)

    @contextmanager
    def at_once(self) -> Iterator[None]:
        """Queues the block's work on this stream. Its inputs must be complete, or come from this stream."""
        with torch.cuda.device(self._device), torch.cuda.stream(self._stream):
            yield

    @contextmanager
    def after_queued_work(self) -> Iterator[None]:
        """Queues the block's work on this stream, after the work that the current stream has been given so far."""
        self._stream.wait_stream(torch.cuda.current_stream(self._device))
        with self.at_once():
            yield

    def mark(self) -> Callable[[], bool]:
        """Returns a function that tells, without blocking, whether the work queued here so far is complete."""
        return self._stream.record_event().query


def pin(tensor: torch.Tensor) -> None:
    """Pins a tensor's host memory where it is, until it is freed. Torch can pin only a copy, which nobody shares."""
    runtime = torch.cuda.cudart()
    storage = tensor.untyped_storage()
    if int(runtime.cudaHostRegister(storage.data_ptr(), storage.nbytes(), _FOR_ALL_GPUS)):
        with suppress(RuntimeError):  # CUDA reports the same error again at the next kernel.
            torch.zeros(1, device="cuda").add_(1)
        pinned_memory.use_unpinned(tensor)
        return
    # At exit, CUDA may have ended already.
    weakref.finalize(storage, runtime.cudaHostUnregister, storage.data_ptr()).atexit = False


def synchronise(device: torch.device) -> None:
    """Waits until the device has finished its work, so that a clock can time it."""
    if device.type == "cuda":
        torch.cuda.synchronize(device)
