"""Puts tensors of any types and shapes into one message in host memory, and reads them from it without a copy.

A message is the length of its description, the description of the tensors in MessagePack, and their values.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import msgpack
import torch

from pushreduce.communication.interface.mailbox import Bytes, aligned

_LENGTH_BYTES = 4
_ALIGNMENT_BYTES = 16

type _Description = Sequence[tuple[str, Sequence[int]]]


def pack(tensors: Sequence[torch.Tensor]) -> Bytes:
    """Returns the message with copies of dense tensors, which may be on any devices."""
    description = [(str(tensor.dtype).removeprefix("torch."), list(tensor.shape)) for tensor in tensors]
    encoded = msgpack.packb(description)
    head = len(encoded).to_bytes(_LENGTH_BYTES) + encoded
    message = aligned(_rounded(len(head)) + sum(_rounded(tensor.nbytes) for tensor in tensors))
    message[: len(head)] = list(head)
    for place, tensor in zip(_views(message, len(head), description), tensors, strict=True):
        place.copy_(tensor.detach())
    return message


def unpack(message: Bytes) -> list[torch.Tensor]:
    """Returns the tensors of a message, as views of it."""
    end = _LENGTH_BYTES + int.from_bytes(message[:_LENGTH_BYTES].tobytes())
    return list(_views(message, end, msgpack.unpackb(message[_LENGTH_BYTES:end].tobytes())))


def _views(message: Bytes, start: int, description: _Description) -> Iterator[torch.Tensor]:
    memory = torch.from_numpy(message)
    for name, shape in description:
        dtype: torch.dtype = getattr(torch, name)
        start = _rounded(start)
        end = start + math.prod(shape) * dtype.itemsize
        yield memory[start:end].view(dtype).view(shape)
        start = end


def _rounded(num_bytes: int) -> int:
    return num_bytes + -num_bytes % _ALIGNMENT_BYTES
