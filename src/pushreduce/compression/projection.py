"""Low-rank compression with error feedback that needs only a single all-reduce, and so can run in the background.

PowerSGD (`power_iteration.py`) needs the mean of one factor before it can send the other. Here both factors are
projections onto orthonormal bases P [rows, r] and Q [columns, r], which all workers know from an earlier round. With
g_i the matrix of worker i and R_i its residual:

    M_i <- g_i + R_i                                    (1)
    A, B <- mean_i(M_i Q), mean_i(M_i^T P)              (2)  the message
    R_i <- (I - P P^T) M_i (I - Q Q^T)                  (3)  the part that neither factor captures
    the result is P B^T + (I - P P^T) A Q^T             (4)  the mean of M_i - R_i
    P, Q <- orthonormal columns that span A, and B      (5)

The initial Q is random and the initial P is zero, so that rows that never have a gradient, such as an embedding's
padding, receive none. Vectors, and matrices that are no larger than their factors, are sent uncompressed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch

from pushreduce.compression.error_feedback import ErrorFeedback, Tensors
from pushreduce.compression.matrices import first_right, orthonormalise_stacks, times, without_empty_columns
from pushreduce.compression.setting import num_factor_elements


class Projection:
    """Writes and reads messages [num_elements]. The caller sends them, and keeps the bases from round to round.

    Bases are a list with the P and Q of each stack, alternating. A stack batches the matrices of one shape.

    Args:
        parameters: tensors with the shapes and the device of the parameters.
        rank: the compression rank r.
        seed: the seed of the initial Q, which spans standard normal columns.
        dtype: the dtype of messages and residuals.
    """

    def __init__(self, parameters: Tensors, rank: int, seed: int, dtype: torch.dtype) -> None:
        self._uncompressed: list[int] = []
        by_shape: dict[tuple[int, int], list[int]] = {}
        for index, parameter in parameters.items():
            if num_factor_elements(rank, parameter.shape) < parameter.numel():
                by_shape.setdefault((parameter.shape[0], parameter.shape[1:].numel()), []).append(index)
            else:
                self._uncompressed.append(index)
        self.indices = list(by_shape.values())
        """The parameters in each stack."""
        self.stacks = [
            parameters[indices[0]].new_zeros(len(indices), *shape, dtype=dtype)
            for shape, indices in by_shape.items()
        ]
        """The residuals [matrices, rows, columns]."""
        memory: dict[int, torch.Tensor] = {}
        self.first_bases: list[torch.Tensor] = []
        for indices, stack in zip(self.indices, self.stacks, strict=True):
            memory |= zip(indices, stack, strict=True)
            right = torch.stack([first_right(index, stack.shape[2], rank, seed) for index in indices])
            self.first_bases += [stack.new_zeros(*stack.shape[:2], rank)]
            self.first_bases += orthonormalise_stacks([right.to(stack)])
        self.feedback = ErrorFeedback(parameters, memory)
        self._shapes = [
            tensor.shape for tensor in (*map(parameters.__getitem__, self._uncompressed), *self.first_bases)
        ]
        self.num_elements = sum(shape.numel() for shape in self._shapes)

    def write(self, values: Tensors, bases: Sequence[torch.Tensor], message: torch.Tensor) -> None:
        """Writes this rank's message. A parameter without a value sends zeros and keeps its residual."""
        uncompressed, factors = self._parts(message)
        for index, part in uncompressed.items():
            if index in values:
                part.copy_(values[index])
            else:
                part.zero_()
        self.feedback.add({i: value for i, value in values.items() if i not in uncompressed})  # (1)
        for indices, m, (p, q), (a, b) in zip(
            self.indices, self.stacks, _pairs(bases), _pairs(factors), strict=True
        ):
            a.copy_(times(m, q))  # (2)
            b.copy_(times(m.mT, p))
            for i, index in enumerate(indices):  # Indexing with a list would copy it to the device and wait.
                if index not in values:
                    a[i].zero_()
                    b[i].zero_()
            m.baddbmm_(*_as_two_factors(p, q, a, b), alpha=-1)  # (3)

    def read(self, mean: torch.Tensor, bases: Sequence[torch.Tensor]) -> Iterator[tuple[int, torch.Tensor]]:
        """Yields each parameter's index and result, a matrix if it was compressed. `mean` is the mean message."""
        uncompressed, factors = self._parts(mean)
        yield from uncompressed.items()
        for indices, (p, q), (a, b) in zip(self.indices, _pairs(bases), _pairs(factors), strict=True):
            yield from zip(indices, torch.bmm(*_as_two_factors(p, q, a, b)), strict=True)  # (4)

    def read_into(self, mean: torch.Tensor, bases: Sequence[torch.Tensor], out: Tensors) -> None:
        """Writes the results of `read` to tensors in the parameters' shapes, without a temporary copy of a stack."""
        uncompressed, factors = self._parts(mean)
        for index, part in uncompressed.items():
            out[index].copy_(part)
        for indices, (p, q), (a, b) in zip(self.indices, _pairs(bases), _pairs(factors), strict=True):
            for index, left, right in zip(indices, *_as_two_factors(p, q, a, b), strict=True):
                if out[index].is_contiguous():
                    torch.mm(left, right, out=out[index].view(len(left), -1))
                else:
                    out[index].copy_((left @ right).view(out[index].shape))

    def next_bases(self, mean: torch.Tensor) -> list[torch.Tensor]:
        """Returns the bases that follow from the mean message (5)."""
        _, factors = self._parts(mean)
        return orthonormalise_stacks(
            list(map(without_empty_columns, factors, self.first_bases, strict=False))
        )

    def _parts(self, message: torch.Tensor) -> tuple[dict[int, torch.Tensor], list[torch.Tensor]]:
        """Returns views of the uncompressed values by index, and of the A and B of each stack, alternating."""
        flat = message[: self.num_elements].split([shape.numel() for shape in self._shapes])
        parts = [part.view(shape) for part, shape in zip(flat, self._shapes, strict=True)]
        return dict(zip(self._uncompressed, parts, strict=False)), parts[len(self._uncompressed) :]


def _as_two_factors(
    p: torch.Tensor, q: torch.Tensor, a: torch.Tensor, b: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns two factors of rank 2 r whose product is P B^T + (I - P P^T) A Q^T, which then needs only one pass."""
    return torch.cat([p, a.baddbmm(p, p.mT @ a, alpha=-1)], dim=-1), torch.cat([b, q], dim=-1).mT


def _pairs(tensors: Sequence[torch.Tensor]) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    return zip(tensors[::2], tensors[1::2], strict=True)
