"""Low-rank gradient compression with error feedback, in a single non-blocking all-reduce. This is not in the paper.

PowerSGD (Vogels et al. 2019) needs the mean of one factor before it can send the other. Here both factors are
projections onto orthonormal bases P [rows, r] and Q [columns, r], which all workers know from an earlier round. With
R_i the residual of worker i:

    M_i <- g_i + R_i                                    (5)
    A, B <- mean_i(M_i Q), mean_i(M_i^T P)              (6)  the message
    R_i <- (I - P P^T) M_i (I - Q Q^T)                  (7)  the part that neither factor captures
    apply P B^T + (I - P P^T) A Q^T                     (8)  the mean of M_i - R_i
    P, Q <- orthonormal columns that span A, and B      (9)

Round k uses the P and Q of round k - K - 1, which had the same slot in the pipeline. That round has completed on all
ranks, whereas later ones may not have. The initial Q is random and the initial P is zero, so that rows that never have
a gradient, such as an embedding's padding, receive none. Vectors, and matrices that are no larger than their factors,
are sent uncompressed.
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
from pushreduce.compression.stacks import Stack, restore_factors, stacks_of, times


class LowRankPayload:
    """One slot of the pipeline, with its own P and Q. Like `GradientPayload`, it packs all gradients into one payload.

    Args:
        kept: the residuals, which all slots share.
    """

    def __init__(self, algorithm: Algorithm, error_feedback: ErrorFeedback) -> None:
        self._algorithm, self._parameters, self._error_feedback = (
            algorithm,
            algorithm.parameters.parameters,
            error_feedback,
        )
        self._finite = algorithm.new_finite_check()
        self.contributions = Contributions(self._parameters, algorithm.optimizer)
        self._uncompressed = {
            i: each for i, each in enumerate(self._parameters) if i not in error_feedback.residuals
        }
        self._shapes = [each.shape for each in (*self._uncompressed.values(), *error_feedback.first_bases)]
        self._sizes = [shape.numel() for shape in self._shapes]
        self.num_elements = sum(self._sizes) + self.contributions.num_elements
        self.bases = error_feedback.first_bases
        """The P and Q of each stack, alternating."""

    def write(
        self, num_samples: int, payload: torch.Tensor, contributions: torch.Tensor | None = None
    ) -> None:
        """Writes this rank's payload, multiplied by b. A missing gradient sends zeros and leaves its residual
        unchanged. The arguments are those of `GradientPayload.write`.

        Raises:
            FloatingPointError: if the gradients are not finite and may not be skipped. On accelerators it is raised one
                step later.
        """
        uncompressed, factors = self._parts(payload.zero_())
        if num_samples > 0:
            for parameter, part in zip(self._uncompressed.values(), uncompressed, strict=True):
                if parameter.grad is not None:
                    part.copy_(dense_gradient(parameter))
            for stack, bases, own in zip(
                self._error_feedback.stacks, _pairs(self.bases), _pairs(factors), strict=True
            ):
                _split(stack, *bases, *own)
            payload.mul_(num_samples)
        own_contributions = torch.tensor(
            self.contributions.own(num_samples), dtype=payload.dtype, device="cpu"
        )
        (payload[sum(self._sizes) :] if contributions is None else contributions).copy_(own_contributions)
        if not self._algorithm.updater.tolerates_non_finite:
            self._algorithm.check_finite(self._finite, [payload])

    def read(self, num_samples: int, payload: torch.Tensor, reduced: torch.Tensor | None = None) -> None:
        """Decompresses the mean of all ranks' payloads into `.grad`. See `GradientPayload.read`."""
        reduced = payload[sum(self._sizes) :] if reduced is None else reduced
        uncompressed, factors = self._parts(payload)
        payload[: sum(self._sizes)].div_(reduced[-1])
        means = dict(zip(self._uncompressed, uncompressed, strict=True))
        for stack, bases, mean in zip(
            self._error_feedback.stacks, _pairs(self.bases), _pairs(factors), strict=True
        ):
            means |= zip(stack.indices, torch.bmm(*_as_two_factors(*bases, *mean)), strict=True)  # (8)
        gradients = [as_gradient_of(parameter, means[i]) for i, parameter in enumerate(self._parameters)]
        self.contributions.place(gradients, reduced, num_samples)
        spans = list(map(without_empty_columns, factors, self._error_feedback.first_bases))
        self.bases = orthonormalise_stacks(spans)  # (9)

    def _parts(self, payload: torch.Tensor) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Returns views of the uncompressed gradients, and of the A and B of each stack, alternating."""
        flat = payload[: sum(self._sizes)].split(self._sizes)
        parts = [part.view(shape) for part, shape in zip(flat, self._shapes, strict=True)]
        return parts[: len(self._uncompressed)], parts[len(self._uncompressed) :]


class ErrorFeedback:
    """The residuals R_i of all matrices, and the slots that compress them. It needs memory for one copy of the
    matrices.

    Args:
        rank: the compression rank r.
        seed: the seed of the initial Q, which spans standard normal columns.
    """

    def __init__(self, algorithm: Algorithm, rank: int, num_slots: int, seed: int) -> None:
        flat = algorithm.parameters
        self.stacks = stacks_of(flat, dict.fromkeys(larger_than_factors(flat.parameters, rank), rank), seed)
        self.residuals = {
            index: residual
            for each in self.stacks
            for index, residual in zip(each.indices, each.memory, strict=True)
        }
        """The residual R_i [rows, columns] of each parameter, by index."""
        self.first_bases = []
        for stack in self.stacks:
            left = stack.memory.new_zeros(*stack.memory.shape[:2], rank)
            self.first_bases += [left, *orthonormalise_stacks([stack.first_right])]
        self.slots = [LowRankPayload(algorithm, self) for _ in range(num_slots)]

    def restore(self, residuals: Mapping[int, torch.Tensor], bases: Sequence[Sequence[torch.Tensor]]) -> None:
        """Restores the residuals and bases. A matrix that was uncompressed until now starts with a zero residual.

        Args:
            bases: the saved P and Q of each slot. They are reset if r has changed or the slot is new.
        """
        for index, residual in self.residuals.items():
            if index in residuals:
                residual.copy_(residuals[index])
            else:
                residual.zero_()
        for number, slot in enumerate(self.slots):
            slot.bases = restore_factors(bases[number] if number < len(bases) else (), self.first_bases)


def _split(stack: Stack, p: torch.Tensor, q: torch.Tensor, a: torch.Tensor, b: torch.Tensor) -> None:
    """Writes this rank's A and B, and keeps the remainder as the residual."""
    m, missing = stack.memory, []
    for i, (view, parameter) in enumerate(zip(stack.views, stack.parameters, strict=True)):
        if parameter.grad is None:
            missing.append(i)
        else:
            view.add_(dense_gradient(parameter))  # (5)
    a.copy_(times(m, q))  # (6)
    b.copy_(times(m.mT, p))
    for i in missing:  # Indexing with the list would copy it to the device and wait.
        a[i].zero_()
        b[i].zero_()
    m.baddbmm_(*_as_two_factors(p, q, a, b), alpha=-1)  # (7)


def _as_two_factors(
    p: torch.Tensor, q: torch.Tensor, a: torch.Tensor, b: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns two factors of rank 2 r whose product is P B^T + (I - P P^T) A Q^T, which then needs only one pass."""
    return torch.cat([p, a.baddbmm(p, p.mT @ a, alpha=-1)], dim=-1), torch.cat([b, q], dim=-1).mT


def _pairs(tensors: list[torch.Tensor]) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    return zip(tensors[::2], tensors[1::2], strict=True)
