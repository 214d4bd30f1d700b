"""Broadcasts many tensors in few messages, because each message costs a round trip."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from pushreduce.communication.interface.communicator import Communicator

_SMALL_BYTES = 1 << 16


@torch.no_grad()
def broadcast_tensors(
    communicator: Communicator, tensors: Sequence[torch.Tensor], name: str, device: torch.device | str = "cpu"
) -> None:
    """Overwrites `tensors` on every rank with those of rank 0. It is collective, and shapes and dtypes must match.

    Args:
        device: where the small tensors are packed into one message. It must be of the same kind on all ranks, which a
            user's tensors need not be. Each copy between a GPU and the CPU waits for the GPU.
    """
    small = [tensor for tensor in tensors if 0 < tensor.nbytes <= _SMALL_BYTES]
    if small:
        packed = torch.cat([tensor.to(device).contiguous().view(-1).view(torch.uint8) for tensor in small])
        communicator.broadcast(packed, f"{name}.small")
        if communicator.rank > 0:
            for tensor, part in zip(small, packed.split([each.nbytes for each in small]), strict=True):
                tensor.data.copy_(part.clone().view(tensor.dtype).view(tensor.shape))
    for index, tensor in enumerate(tensors):
        if tensor.nbytes > _SMALL_BYTES:
            communicator.broadcast(tensor.data, f"{name}.{index}")
