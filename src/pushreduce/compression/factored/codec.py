"""Encodes and decodes the pieces of a bucket: by the kernels where they work, and otherwise by the definition."""

from __future__ import annotations

import importlib.util
import warnings
from collections.abc import Sequence
from functools import cache
from itertools import pairwise

import torch

from pushreduce.communication.interface.host_average import Codec, Ranges
from pushreduce.compression.factored import definition
from pushreduce.compression.factored.layout import Matrix, Piece, cuts_of, pieces_of, record_offsets, spans_of


class FactoredFormat:
    """The format for a bucket of gradients with the shapes and strides of some parameters. See `Format`."""

    def __init__(self, parameters: Sequence[torch.Tensor], bits: int) -> None:
        self._spans = spans_of(parameters)
        self._bits = bits
        self._device = parameters[0].device
        self._dtype = parameters[0].dtype

    def cuts(self, start: int, stop: int, count: int) -> list[int]:
        return cuts_of(self._spans, start, stop, count)

    def pieces(self, ranges: Ranges, origin: int = 0) -> list[Piece]:
        """Returns the pieces of some ranges, with their offsets counted from `origin`."""
        spans = [span._replace(start=span.start - origin) for span in self._spans]
        return [piece for start, stop in ranges for piece in pieces_of(spans, start - origin, stop - origin)]

    def num_bytes(self, start: int, stop: int) -> int:
        return record_offsets(pieces_of(self._spans, start, stop), self._bits)[-1]

    def codec(self, ranges: Ranges, origin: int) -> Codec:
        """The first call for a GPU compiles and checks the kernels."""
        pieces = self.pieces(ranges, origin)
        # The kernels add with atomics, whose order varies.
        if (
            pieces
            and not torch.are_deterministic_algorithms_enabled()
            and has_kernels(self._device, self._dtype)
        ):
            from pushreduce.compression.factored.launches import KernelCodec

            return KernelCodec(pieces, self._bits, self._device)
        return DefinedCodec(pieces, self._bits)


class DefinedCodec:
    """The codec of some pieces in plain torch."""

    def __init__(self, pieces: Sequence[Piece], bits: int) -> None:
        self._bits = bits
        offsets = record_offsets(pieces, bits)
        self._records = [(piece, slice(*ends)) for piece, ends in zip(pieces, pairwise(offsets), strict=True)]
        self.num_bytes = offsets[-1]

    def encode(self, gradient: torch.Tensor, residual: torch.Tensor, message: torch.Tensor) -> None:
        for piece, record in self._records:
            if isinstance(piece, Matrix):
                definition.encode(gradient, residual, piece, self._bits, message[record])
            else:
                values = gradient[piece.start : piece.stop]
                message[record].view(torch.bfloat16)[: len(values)] = values.float()

    def decode(self, messages: torch.Tensor, factor: float, out: torch.Tensor) -> None:
        for piece, record in self._records:
            if isinstance(piece, Matrix):
                definition.decode(messages[:, record], piece, self._bits, factor, out)
            else:
                total = out.new_zeros(piece.stop - piece.start, dtype=torch.float32)
                for message in messages:
                    total.add_(message[record].view(torch.bfloat16)[: len(total)])
                out[piece.start : piece.stop] = total.mul_(factor)


@cache
def has_kernels(device: torch.device, dtype: torch.dtype) -> bool:
    """Returns whether the kernels agree with the definition on a device. It warns if a GPU has to do without them."""
    if device.type != "cuda":
        return False
    if importlib.util.find_spec("triton") is None:
        problem = "Triton is not installed"
    else:
        try:
            with torch.cuda.device(device):
                problem = difference_on(device, dtype)
        except Exception as error:  # Triton raises many kinds, for example where there is no C compiler.
            last_line = str(error).strip().rpartition("\n")[2]
            problem = f"Triton has failed ({type(error).__name__}: {last_line})"
    if problem:
        warnings.warn(
            f"pushreduce compresses the gradients on {device} without its kernels, which is much slower, because "
            f"{problem}: install the Triton that belongs to this torch, and a C compiler",
            stacklevel=1,
        )
    return not problem


def difference_on(device: torch.device, dtype: torch.dtype) -> str:
    """Returns how the kernels differ from the definition on a small bucket, or "" if they do not."""
    from pushreduce.compression.factored.launches import KernelCodec

    generator = torch.Generator().manual_seed(0)
    shapes = [(150, 290), (37,), (200, 12)]
    tensors = [torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu") for shape in shapes]
    tensors[0][3] = tensors[0][:, 5] = tensors[0][40:50, 7] = 0
    gradient = torch.cat([tensor.flatten() for tensor in tensors]).to(dtype)
    pieces = pieces_of(spans_of(tensors), 0, len(gradient))
    for bits in (8, 3):
        defined, fused = DefinedCodec(pieces, bits), KernelCodec(pieces, bits, device)
        messages = gradient.new_zeros((2, defined.num_bytes), dtype=torch.uint8)
        errors, total = (torch.zeros_like(gradient, dtype=torch.float32) for _ in range(2))
        own_errors, decoded = errors.to(device, copy=True), gradient.to(device, copy=True)
        defined.encode(gradient, errors, messages[0])
        messages = messages.to(device)
        fused.encode(decoded, own_errors, messages[1])
        fused.decode(messages, 1 / 3, decoded)
        defined.decode(messages.cpu(), 1.0, total)
        if not torch.equal(decoded.cpu(), (total * (1 / 3)).to(dtype)):
            return "they decode other values than the CPU"
        # The vectors' rounding errors are dropped, and are the largest term here.
        lost = 2 * gradient - total - errors - own_errors.cpu()
        if not (lost.abs().max() < 0.02 and own_errors.cpu().norm() < 1.1 * errors.norm()):
            return "they encode with larger errors than the CPU"
    return ""
