"""The GPUs that this process can use.

`torch.cuda.device_count()` asks the driver's management library, so it also counts GPUs on which CUDA cannot start,
for example because the driver is too old. Any other call to `torch.cuda` would then raise an error.
"""

from __future__ import annotations

import torch


def num_usable_gpus() -> int:
    """Returns the number of GPUs on which this process can compute."""
    count = torch.cuda.device_count()
    return count if count > 0 and torch.cuda.is_available() else 0


def driver_problem() -> str:
    """Returns the cause and the remedy if there are GPUs that cannot be used, and otherwise an empty string."""
    if torch.cuda.device_count() == num_usable_gpus():
        return ""
    return (
        f"PyTorch finds a GPU but cannot start CUDA {torch.version.cuda}, usually because the NVIDIA driver is too "
        "old: update the driver, or install a torch for the CUDA version that nvidia-smi shows"
    )


def gpu_of(local_rank: int) -> torch.device | None:
    """Returns the GPU of the rank with this index on its host, or None if there is no usable GPU."""
    count = num_usable_gpus()
    # Slurm may show each rank only its own GPU.
    return torch.device("cuda", local_rank % count) if count else None
