"""Gradients that travel as two factors of low rank, in one message that nobody needs to wait for. Not in the paper.

PowerSGD (Vogels et al. 2019) needs the mean of one factor before it can send the other. Here both are taken along
orthonormal P [rows, r] and Q [columns, r] that all know from an earlier round. With R_i what worker i has kept:

    M_i <- g_i + R_i                                    (5)
    A, B <- mean_i(M_i Q), mean_i(M_i^T P)              (6)  the message
    R_i <- (I - P P^T) M_i (I - Q Q^T)                  (7)  what neither factor has
    applied is P B^T + (I - P P^T) A Q^T                (8)  the mean of M_i - R_i
    P, Q <- orthonormal columns that span A, and B      (9)

Round k takes the P and Q that round k - K - 1 has left, whose slot of the pipeline it has: that one is over on all
ranks, and later ones on some. The first Q is random and the first P zero, so that rows which never have a gradient, as
an embedding's padding, get none. What is no matrix, or no larger than its factors, travels in full.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch

from pushreduce.algorithms.contract import Algorithm
from pushreduce.algorithms.parts.averaged_gradients import Contributions, dense_gradient
from pushreduce.algorithms.parts.matrices import (
    as_gradient_of,
    find_matrices,
    orthonormalise,
    without_empty_columns,
)


class FactorPayload:
    """One slot of the pipeline: its P and Q, and all gradients as a payload [num_elements], as `GradientPayload` has.

    Args:
        kept: what all slots share.
    """

    def __init__(self, algorithm: Algorithm, kept: KeptGradients) -> None:
        self._algorithm, self._parameters, self._kept = algorithm, algorithm.parameters.parameters, kept
        self._finite = algorithm.new_finite_check()
        self.contributions = Contributions(self._parameters, algorithm.optimizer)
        indices = {matrix.index for matrix in kept.matrices}
        self._in_full = {i: each for i, each in enumerate(self._parameters) if i not in indices}
        self._shapes = [each.shape for each in (*self._in_full.values(), *kept.first_bases)]
        self._sizes = [shape.numel() for shape in self._shapes]
        self.num_elements = sum(self._sizes) + self.contributions.num_elements
        self.bases = orthonormalise(kept.first_bases)
        """P and Q of every matrix in turn."""

    def write(self, num_samples: int, payload: torch.Tensor) -> None:
        """Writes b times this rank's part. Where it has no gradient that is zeros, and what it keeps waits.

        Raises:
            FloatingPointError: gradients are not finite, and not to be left out; on accelerators one step late.
        """
        in_full, factors = self._parts(payload.zero_())
        if num_samples > 0:
            for parameter, part in zip(self._in_full.values(), in_full, strict=True):
                if parameter.grad is not None:
                    part.copy_(dense_gradient(parameter))
            for matrix, (p, q), (a, b) in zip(
                self._kept.matrices, _pairs(self.bases), _pairs(factors), strict=True
            ):
                if matrix.parameter.grad is not None:
                    m = matrix.rest.add_(dense_gradient(matrix.parameter).reshape(matrix.rest.shape))  # (5)
                    torch.mm(m, q, out=a)  # (6)
                    torch.mm(m.T, p, out=b)
                    m.addmm_(*_as_two_factors(p, q, a, b), alpha=-1)  # (7)
            payload.mul_(num_samples)
            payload[sum(self._sizes) :] = payload.new_tensor(self.contributions.own(num_samples))
        if not self._algorithm.leaves_out_non_finite:
            self._algorithm.check_finite(self._finite, [payload])

    def read(self, num_samples: int, payload: torch.Tensor) -> None:
        """Leaves in `.grad` what is applied of the mean of all ranks' payloads, which is overwritten."""
        told = payload[sum(self._sizes) :]
        in_full, factors = self._parts(payload)
        payload[: sum(self._sizes)].div_(told[-1])
        means = dict(zip(self._in_full, in_full, strict=True))
        for matrix, (p, q), (a, b) in zip(
            self._kept.matrices, _pairs(self.bases), _pairs(factors), strict=True
        ):
            means[matrix.index] = torch.mm(*_as_two_factors(p, q, a, b))  # (8)
        gradients = [as_gradient_of(parameter, means[i]) for i, parameter in enumerate(self._parameters)]
        self.contributions.place(gradients, told, num_samples)
        self.bases = orthonormalise(list(map(without_empty_columns, factors, self._kept.first_bases)))  # (9)

    def _parts(self, payload: torch.Tensor) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Views: of the gradients that travel in full, and of A and B of every matrix in turn."""
        flat = payload[: sum(self._sizes)].split(self._sizes)
        parts = [part.view(shape) for part, shape in zip(flat, self._shapes, strict=True)]
        return parts[: len(self._in_full)], parts[len(self._in_full) :]


class KeptGradients:
    """R_i of all matrices, and the slots that send of them; memory: one copy of the matrices.

    Args:
        rank: r.
        seed: of the first Q, which spans standard normal columns.
    """

    def __init__(self, algorithm: Algorithm, rank: int, num_slots: int, seed: int) -> None:
        flat = algorithm.parameters
        self.matrices, self.rests = find_matrices(flat.parameters, rank, seed, flat.payload_dtype)
        self.first_bases = []
        for matrix in self.matrices:
            self.first_bases += [self.rests.new_zeros(len(matrix.rest), rank), matrix.first_right]
        self.slots = [FactorPayload(algorithm, self) for _ in range(num_slots)]

    def state(self) -> dict[str, Any]:
        """R_i by the parameter's index, and every slot's P and Q."""
        return {
            "rests": {matrix.index: matrix.rest for matrix in self.matrices},
            "bases": [slot.bases for slot in self.slots],
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Where r or K were others until now, P and Q begin anew; what travelled in full has no R_i."""
        for matrix in self.matrices:
            if matrix.index in state["rests"]:
                matrix.rest.copy_(state["rests"][matrix.index])
            else:
                matrix.rest.zero_()
        shapes = [[each.shape for each in bases] for bases in state["bases"]]
        fits = shapes == [[each.shape for each in self.first_bases]] * len(self.slots)
        for number, slot in enumerate(self.slots):
            bases = state["bases"][number] if fits else orthonormalise(self.first_bases)
            slot.bases = [each.to(self.rests) for each in bases]


def _as_two_factors(
    p: torch.Tensor, q: torch.Tensor, a: torch.Tensor, b: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """[rows, 2 r] and [2 r, columns], whose product is P B^T + (I - P P^T) A Q^T: one pass over a matrix."""
    return torch.cat([p, torch.addmm(a, p, p.T @ a, alpha=-1)], dim=1), torch.cat([b, q], dim=1).T


def _pairs(tensors: list[torch.Tensor]) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    return zip(tensors[::2], tensors[1::2], strict=True)
