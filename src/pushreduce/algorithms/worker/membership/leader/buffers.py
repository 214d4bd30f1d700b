"""A model's buffers as bytes, which is how a recovering host receives them."""

from __future__ import annotations

from itertools import groupby

import torch
from torch import nn

from pushreduce.algorithms.worker.membership.description import shared_buffers
from pushreduce.algorithms.worker.membership.members import bytes_of, fill


def read_buffers(model: nn.Module) -> bytes:
    """Returns the bytes of the model's shared buffers, one after another.

    They are joined on their device, because each copy to the host waits for a GPU.
    """
    parts = [
        buffer.detach().contiguous().view(-1).view(torch.uint8)
        for buffer in shared_buffers(model)
        if buffer.numel()
    ]
    by_device = groupby(parts, key=lambda buffer: buffer.device)
    return b"".join(bytes_of(torch.cat(list(run)).cpu()) for _, run in by_device)


def write_buffers(model: nn.Module, data: bytes) -> None:
    first = 0
    for buffer in shared_buffers(model):
        values = torch.empty(buffer.numel(), dtype=buffer.dtype, device="cpu")
        fill(values, data[first : first + values.nbytes])
        buffer.data.copy_(values.view(buffer.shape))
        first += values.nbytes
