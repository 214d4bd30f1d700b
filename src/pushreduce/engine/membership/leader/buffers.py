"""A model's buffers as bytes, which is how a recovering host receives them."""

from __future__ import annotations

import torch
from torch import nn

from pushreduce.engine.membership.description import shared_buffers
from pushreduce.engine.membership.members import bytes_of, fill


def read_buffers(model: nn.Module) -> bytes:
    copies = (each.detach().to("cpu", copy=True) for each in shared_buffers(model))
    return b"".join(bytes_of(each.contiguous().view(-1)) for each in copies)


def write_buffers(model: nn.Module, data: bytes) -> None:
    first = 0
    for each in shared_buffers(model):
        values = torch.empty(each.numel(), dtype=each.dtype, device="cpu")
        fill(values, data[first : first + values.nbytes])
        each.data.copy_(values.view(each.shape))
        first += values.nbytes
