"""Chooses the device that a rank trains on."""

from __future__ import annotations

import torch

from pushreduce.communication.interface.agreement import AgreedError
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.devices import gpus
from pushreduce.communication.runtime.health import shutdown


def choose_device(wanted: str, communicator: Communicator) -> torch.device:
    """Returns a GPU that only this rank uses, or the CPU. All ranks get the same kind, as they average together.

    If "auto" leaves a GPU unused because a rank has none that it can use, rank 0 says why.

    Args:
        wanted: "auto", "cpu" or "cuda".

    Raises:
        AgreedError: if "cuda" is wanted and a rank has no GPU of its own.
    """
    if wanted == "cpu":
        return torch.device("cpu")
    gpu = gpus.gpu_of(communicator.local_rank)
    own = None if gpu is None else str(torch.cuda.get_device_properties(gpu.index).uuid)
    uuids, driver_problems = zip(
        *communicator.allgather((own, gpus.driver_problem(communicator.local_rank))), strict=True
    )
    problem = _find_problem(uuids, driver_problems)
    if not problem:
        assert gpu is not None
        torch.cuda.set_device(gpu.index)
        return gpu
    if wanted == "cuda":
        raise AgreedError(f"--device cuda: {problem}")
    if communicator.rank == 0 and (any(uuids) or any(driver_problems)):
        shutdown.say(f"warning: all ranks use the CPU: {problem}")
    return torch.device("cpu")


def _find_problem(uuids: tuple[str | None, ...], driver_problems: tuple[str, ...]) -> str:
    """Returns why some rank has no GPU of its own, with the remedy, or an empty string."""
    for rank, problem in enumerate(driver_problems):
        if problem:
            return f"on rank {rank}, {problem}, or use --device cpu"
    if not any(uuids):
        return "PyTorch finds no GPU: use --device cpu"
    for rank, uuid in enumerate(uuids):
        if uuid is None:
            return f"PyTorch finds no GPU for rank {rank}: use only hosts with GPUs, or --device cpu"
        if uuid in uuids[:rank]:
            return f"no GPU for rank {rank}: start at most one rank per GPU, or use --device cpu"
    return ""
