"""Finds the tensors that differ between ranks without sending them, so that only those have to be sent."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Mapping
from functools import cache

import torch

from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.compression.error_feedback import in_pieces

_PIECE_WORDS = 1 << 20
_MESSAGE_ELEMENTS = 1 << 24


def is_plain(tensor: torch.Tensor) -> bool:
    """Returns whether the tensor's values are an ordinary array in memory."""
    is_special = tensor.is_meta or tensor.is_quantized or tensor.layout != torch.strided
    return not (is_special or torch.nn.parameter.is_lazy(tensor)) and type(tensor.data) is torch.Tensor


def sums_of_bits(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Returns a quick checksum of each tensor, as a vector on their device. It does not wait for that device."""
    integers = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
    bits = [tensor.detach().view(integers[tensor.element_size()]) for tensor in tensors]
    return torch.stack([integer_view.sum(dtype=integer_view.dtype) for integer_view in bits])


def checksums_of(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Returns a checksum of each plain tensor. They are computed on the device, since a frozen model may be huge."""
    factors_on = cache(lambda device: _factors().to(device))
    # On a CPU, allocating each piece's products takes longer than computing them.
    products_on = cache(lambda device: torch.empty(_PIECE_WORDS, dtype=torch.int64, device=device))
    sums = []
    for tensor in tensors:
        total = torch.zeros((), dtype=torch.int64, device=tensor.device)
        if tensor.numel() > 0:
            dense = tensor.detach().contiguous().as_strided((tensor.numel(),), (1,))
            words = dense.view({1: torch.uint8, 2: torch.int16}.get(tensor.element_size(), torch.int32))
            for piece in words.split(_PIECE_WORDS):
                products = products_on(tensor.device)[: len(piece)].copy_(piece)
                products *= factors_on(tensor.device)[: len(piece)]
                total = 31 * total + products.sum()
        sums.append(total)
    return torch.stack([total.to(sums[0].device) for total in sums]).tolist() if sums else []


@cache
def _factors() -> torch.Tensor:
    """Returns a factor for each position. A plain sum would be equal for all masks with the same number of ones."""
    return torch.randint(
        1, 1 << 62, (_PIECE_WORDS,), generator=torch.Generator().manual_seed(0), device="cpu"
    )


def differing(
    communicator: Communicator, tensors: Mapping[str, torch.Tensor], required: Collection[str] = ()
) -> dict[str, torch.Tensor]:
    """Returns the plain tensors that all ranks have in the same shape, but with different values. It is collective.

    Raises:
        UsageError: On all ranks, if the shapes or dtypes of a tensor whose name is `required` differ.
    """
    if communicator.size == 1:
        return {}
    plain = {name: tensors[name] for name in sorted(tensors) if is_plain(tensors[name])}
    own = {
        name: (f"{tensor.dtype}{list(tensor.shape)}", checksum, name in required)
        for (name, tensor), checksum in zip(plain.items(), checksums_of(plain.values()), strict=True)
    }
    if len(set(communicator.allgather(hashlib.sha256(repr(own).encode()).digest()))) == 1:
        return {}
    by_rank = communicator.allgather(own)
    found = {}
    for name in sorted(set(own).intersection(*by_rank)):
        layouts, checksums, needs = map(set, zip(*(of_rank[name] for of_rank in by_rank), strict=True))
        if len(layouts) > 1 and any(needs):
            raise UsageError(
                f"{name} is {' or '.join(sorted(layouts))}, depending on the rank, so the ranks have no common model: "
                "give it one shape, or name it in the model's _ddp_params_and_buffers_to_ignore"
            )
        if len(layouts) == 1 and len(checksums) > 1:
            found[name] = plain[name]
    return found


def merge(communicator: Communicator, tensors: Collection[torch.Tensor], device: torch.device) -> None:
    """Replaces weights by their mean over the ranks, in messages on `device`. It is collective.

    Masks and counters, which hold only whole numbers, have no valid mean. They get the values of rank 0.
    """
    if not tensors:
        return
    has_fractions = communicator.allgather(
        [
            tensor.is_floating_point()
            and tensor.element_size() > 1
            and bool((tensor != tensor.round()).any())
            for tensor in tensors
        ]
    )
    whole: list[torch.Tensor] = []
    averaged: list[torch.Tensor] = []
    for tensor, *votes in zip(tensors, *has_fractions, strict=True):
        if any(votes):
            averaged.append(tensor.data)
        else:
            whole.append(tensor)
    broadcast_tensors(communicator, whole, "consensus.whole")
    for index, piece in enumerate(in_pieces(dict(enumerate(averaged)), _MESSAGE_ELEMENTS)):
        message = piece.values()
        own = torch.cat([tensor.to(device).reshape(-1) for tensor in message])
        mean = communicator.average(
            own.to(torch.promote_types(own.dtype, torch.float32)), f"consensus.merged.{index}"
        )
        for tensor, part in zip(message, mean.split([tensor.numel() for tensor in message]), strict=True):
            tensor.copy_(part.view(tensor.shape))
