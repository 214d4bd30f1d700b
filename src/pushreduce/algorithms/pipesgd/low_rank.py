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

from collections.abc import Iterator, Mapping, Sequence

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.components.averaged_gradients import Contributions, dense_gradient
from pushreduce.compression.matrices import (
    as_gradient_of,
    larger_than_factors,
    orthonormalise_stacks,
    without_empty_columns,
)
from pushreduce.compression.stacks import Stack, stacks_of, times, where_they_fit


class LowRankPayload:
    """One slot of the pipeline: its P and Q, and all gradients as a payload [num_elements], as `GradientPayload` has.

    Args:
        kept: what all slots share.
    """

    def __init__(self, algorithm: Algorithm, kept: ErrorFeedback) -> None:
        self._algorithm, self._parameters, self._kept = algorithm, algorithm.parameters.parameters, kept
        self._finite = algorithm.new_finite_check()
        self.contributions = Contributions(self._parameters, algorithm.optimizer)
        self._in_full = {i: each for i, each in enumerate(self._parameters) if i not in kept.rests}
        self._shapes = [each.shape for each in (*self._in_full.values(), *kept.first_bases)]
        self._sizes = [shape.numel() for shape in self._shapes]
        self.num_elements = sum(self._sizes) + self.contributions.num_elements
        self.bases = kept.first_bases
        """P and Q of every stack in turn."""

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
            for stack, bases, own in zip(self._kept.stacks, _pairs(self.bases), _pairs(factors), strict=True):
                _split(stack, *bases, *own)
            payload.mul_(num_samples)
            payload[sum(self._sizes) :] = payload.new_tensor(self.contributions.own(num_samples))
        if not self._algorithm.updater.tolerates_non_finite:
            self._algorithm.check_finite(self._finite, [payload])

    def read(self, num_samples: int, payload: torch.Tensor) -> None:
        """Leaves in `.grad` what is applied of the mean of all ranks' payloads, which is overwritten."""
        told = payload[sum(self._sizes) :]
        in_full, factors = self._parts(payload)
        payload[: sum(self._sizes)].div_(told[-1])
        means = dict(zip(self._in_full, in_full, strict=True))
        for stack, bases, mean in zip(self._kept.stacks, _pairs(self.bases), _pairs(factors), strict=True):
            means |= zip(stack.indices, torch.bmm(*_as_two_factors(*bases, *mean)), strict=True)  # (8)
        gradients = [as_gradient_of(parameter, means[i]) for i, parameter in enumerate(self._parameters)]
        self.contributions.place(gradients, told, num_samples)
        spans = list(map(without_empty_columns, factors, self._kept.first_bases))
        self.bases = orthonormalise_stacks(spans)  # (9)

    def _parts(self, payload: torch.Tensor) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Views: of the gradients that travel in full, and of A and B of every stack in turn."""
        flat = payload[: sum(self._sizes)].split(self._sizes)
        parts = [part.view(shape) for part, shape in zip(flat, self._shapes, strict=True)]
        return parts[: len(self._in_full)], parts[len(self._in_full) :]


class ErrorFeedback:
    """R_i of all matrices, and the slots that send of them; memory: one copy of the matrices.

    Args:
        rank: r.
        seed: of the first Q, which spans standard normal columns.
    """

    def __init__(self, algorithm: Algorithm, rank: int, num_slots: int, seed: int) -> None:
        flat = algorithm.parameters
        self.stacks = stacks_of(flat, dict.fromkeys(larger_than_factors(flat.parameters, rank), rank), seed)
        self.rests = {
            index: rest for each in self.stacks for index, rest in zip(each.indices, each.memory, strict=True)
        }
        """R_i [rows, columns], by the parameter's index."""
        self.first_bases = []
        for stack in self.stacks:
            left = stack.memory.new_zeros(*stack.memory.shape[:2], rank)
            self.first_bases += [left, *orthonormalise_stacks([stack.first_right])]
        self.slots = [LowRankPayload(algorithm, self) for _ in range(num_slots)]

    def restore(self, rests: Mapping[int, torch.Tensor], bases: Sequence[Sequence[torch.Tensor]]) -> None:
        """What travelled in full has no R_i; where r was another, or a slot is new, P and Q begin anew.

        Args:
            bases: of every slot.
        """
        for index, rest in self.rests.items():
            if index in rests:
                rest.copy_(rests[index])
            else:
                rest.zero_()
        for number, slot in enumerate(self.slots):
            slot.bases = where_they_fit(bases[number] if number < len(bases) else (), self.first_bases)


def _split(stack: Stack, p: torch.Tensor, q: torch.Tensor, a: torch.Tensor, b: torch.Tensor) -> None:
    """Writes this rank's A and B, and keeps what they leave."""
    m, missing = stack.memory, []
    for i, (view, parameter) in enumerate(zip(stack.views, stack.parameters, strict=True)):
        if parameter.grad is None:
            missing.append(i)
        else:
            view.add_(dense_gradient(parameter))  # (5)
    a.copy_(times(m, q))  # (6)
    b.copy_(times(m.mT, p))
    if missing:
        a[missing] = b[missing] = 0.0
    m.baddbmm_(*_as_two_factors(p, q, a, b), alpha=-1)  # (7)


def _as_two_factors(
    p: torch.Tensor, q: torch.Tensor, a: torch.Tensor, b: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Of rank 2 r, whose product is P B^T + (I - P P^T) A Q^T: one pass over the matrices."""
    return torch.cat([p, a.baddbmm(p, p.mT @ a, alpha=-1)], dim=-1), torch.cat([b, q], dim=-1).mT


def _pairs(tensors: list[torch.Tensor]) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    return zip(tensors[::2], tensors[1::2], strict=True)
