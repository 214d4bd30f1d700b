"""All-reduce SGD that behaves as DDP does in other people's loops: gradients are averaged when `backward()` ends.

DDP requires the same number of backward passes on all ranks, and weights all ranks equally. This class requires
neither. In every round, each rank says what it is doing:

    averaging    at the end of a backward pass: the mean replaces the gradients, and there is no update
    stepping     in `step()`: if all ranks already hold the same mean, only counters are exchanged
    finishing    in `finish()`: it contributes zeros, and takes the others' updates

If some ranks average while others step, or ranks step with different numbers of samples or loss scales, the early
mean was the wrong one. All ranks then go back to their own gradients, and from then on average in `step()` only.
"""

from __future__ import annotations

import logging
import zlib
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
from torch import nn

from pushreduce.algorithms.allreduce.algorithm import AllReduceSGD
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.communicator import Handle
from pushreduce.communication.interface.errors import RankEndedError, UsageError

logger = logging.getLogger(__name__)

_NUM_SAMPLED_TENSORS, _NUM_SAMPLED_ELEMENTS = 16, 1024


class _Vote(NamedTuple):
    """What a rank is doing in a round. A finishing rank neither averages nor steps."""

    averages: float = 0.0
    steps: float = 0.0
    num_samples: float = 0.0
    holds_mean: float = 0.0
    sampled_norm: float = 0.0
    sampled_sum: float = 0.0
    """Both are of the mean that it holds. They show whether all ranks have changed the mean in the same way."""
    is_edited: float = 0.0
    """The loop has done more to the mean than to unscale it."""
    changed_buffers: float = 0.0
    buffer_layout: float = 0.0
    """A checksum of their shapes. A cache may have grown on one rank, and then cannot be copied."""
    learning_rates: float = 0.0
    """The sum over the optimizer's groups."""
    stop_wanted: float = 0.0


class DropInAllReduce(AllReduceSGD, EarlyAverage):
    """See above. The arguments are those of `AllReduceSGD`."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        for hook in self._hooks:  # the loop may accumulate or change gradients after a hook has sent them
            hook.remove()
        self._votes = self.communicator.size > 1
        # What rounding leaves is added to the next gradient, so it must not come from one that is scaled or overflowed.
        self.averages_early = self._votes and not self._rounded
        self.is_averaged = False
        self._placed: list[tuple[int, int]] = []
        self._placed_sample = torch.empty(0)
        self._mean_is_outdated = False
        self._buffer_places = _buffers_that_affect_training(self.model)
        self._buffer_fingerprint = _fingerprint(self._buffers())

    def average_gradients(self) -> None:
        if not self.averages_early:
            return
        self._refuse_unready()
        self._algorithm_group.begin_step(self)
        missing = self._missing()
        try:
            vote, counters = self._post_vote(_Vote(averages=1)), self._begin_round(1)
            votes = self._read_votes(vote)
        except RankEndedError:
            # One rank may go on alone after training, for example to compute a saliency map. A step would still fail.
            self.averages_early = False
            return
        if _irregularity(votes):
            self._discard_round(counters, missing)
            return
        self._place_means(counters, 1)
        self.is_averaged = True
        self._placed, self._placed_sample = _versions(self._gradients()), self._sample()

    def before_accumulating(self) -> bool:
        if not self.is_averaged:
            return False
        self.is_averaged = False
        if _versions(self._gradients()) != self._placed or not torch.equal(
            self._sample(), self._placed_sample
        ):
            return False  # the loop has cleared or changed the mean, and goes on from what it made of it
        # Going on from the own gradient keeps it available, should this step turn out to need other weights.
        self._restore_own(scale=1.0)
        return True

    def _step(self, num_samples: int) -> None:
        if not self._votes:
            super()._step(num_samples)
            return
        holds_mean = self.is_averaged and num_samples > 0
        self.is_averaged = False
        buffers = self._buffers()
        before, self._buffer_fingerprint = self._buffer_fingerprint, _fingerprint(buffers)
        layout = zlib.crc32(repr([(each.shape, each.dtype) for each in buffers]).encode())
        missing = self._missing()
        own = _Vote(
            steps=1,
            num_samples=num_samples,
            changed_buffers=before != self._buffer_fingerprint,
            buffer_layout=layout,
        )
        if holds_mean:
            # A vote must stay finite, because all ranks' votes are read from one average.
            sample = self._sample().nan_to_num(0.0, 0.0, 0.0)
            own = own._replace(
                holds_mean=1,
                sampled_norm=float(sample.norm()),
                sampled_sum=float(sample @ torch.arange(len(sample), dtype=sample.dtype).cos()),
                is_edited=_versions(self._gradients()) != self._placed or self._scale() is None,
            )
        vote, counters = self._post_vote(own), self._post_counters(num_samples)
        if not holds_mean:
            self._post_gradients()
        votes = self._read_votes(vote)
        if all(each.holds_mean for each in votes) and not _irregularity(votes):
            self._update(counters, votes, num_samples, has_mean=True)
        else:
            self._average_again(votes, counters, own, missing)
        can_copy = all(each.steps and each.buffer_layout == votes[0].buffer_layout for each in votes)
        if can_copy and any(each.changed_buffers for each in votes):
            broadcast_tensors(self.communicator, buffers, self._name("buffers"))
            self._buffer_fingerprint = _fingerprint(buffers)

    def _update(self, counters: Handle, votes: list[_Vote], num_samples: int, *, has_mean: bool) -> bool:
        """Ends a round in which no rank only averages. Returns whether all ranks were finishing.

        Ranks that take different numbers of steps are at different points of their schedules. They update at the mean
        of their learning rates, so that the replicas stay identical.
        """
        with self._timed("blocked_seconds"):
            sums = self._wait(counters) * self.communicator.size
        told = sums[-self._contributions.num_elements :]
        groups = self.optimizer.param_groups
        own_rates = [group["lr"] for group in groups]
        if has_mean:
            self._contributions.place([parameter.grad for parameter in self._trainable], told, num_samples)
        else:
            self._place_means(counters, num_samples)
        for group, rate in zip(groups, own_rates, strict=True):
            group["lr"] = rate
        samples = round(told[-1].item())
        rates_differ = samples > 0 and len({each.learning_rates for each in votes}) > 1
        with self._contributions.at_mean_rates(told) if rates_differ else nullcontext():
            self._end_round(num_samples, samples, stop_wanted=any(each.stop_wanted for each in votes))
        return not any(each.steps for each in votes)

    def _average_again(self, votes: list[_Vote], counters: Handle, own: _Vote, missing: list[int]) -> None:
        """The step in which gradients are sent."""
        if own.holds_mean:
            # Otherwise all ranks hold the mean, and keeping it keeps their edits.
            if _irregularity(votes) and (
                any(each.averages or (each.num_samples and not each.holds_mean) for each in votes)
                or not any(each.is_edited for each in votes)
            ):
                if (scale := self._scale()) is None:
                    raise UsageError(
                        f"{_irregularity(votes)}, and the mean gradient was edited before that was known: put "
                        "backward() inside `with optimizer.no_sync():`"
                    )
                self._restore_own(scale=scale)
            self._post_gradients()
        if any(each.averages for each in votes):  # they will send again, in their own step()
            self._discard_round(counters, missing)
            self._step(round(own.num_samples))
        else:
            self._update(counters, votes, round(own.num_samples), has_mean=False)

    def _finish(self) -> Waits[None]:
        if not self._votes:
            yield from super()._finish()
            return
        own = self._averages
        if self.is_averaged:  # the rounds below would overwrite this rank's own gradients
            self._averages = [None] * len(own)
        while True:
            self._contributions.withdraw()
            missing = self._missing()
            vote, counters = self._post_vote(_Vote()), self._begin_round(0, finishing=True)
            with self._timed("blocked_seconds"):
                yield Wait(vote.done)
            votes = self._read_votes(vote)
            if any(each.averages for each in votes):
                self._discard_round(counters, missing)
            elif self._update(counters, votes, 0, has_mean=False):
                break
            self._mean_is_outdated = True  # the others have gone on without this rank
        if self.is_averaged:
            self._averages = own

    def after_finish(self) -> None:
        if self._mean_is_outdated:
            self._mean_is_outdated = False
            self.before_accumulating()

    def _stop_averaging_early(self, cause: str) -> None:
        if self.averages_early and self.communicator.rank == 0:
            logger.warning(
                "%s, so gradients are averaged in step() from now on: code before step(), such as clipping, sees "
                "each rank's own gradients; put an extra backward pass inside optimizer.no_sync(), or give "
                "DistributedOptimizer max_grad_norm to clip the mean",
                cause,
            )
        self.averages_early = False

    def _restore_own(self, *, scale: float) -> None:
        """Puts this rank's own gradients back in place of the mean."""
        for index, parameter in enumerate(self._trainable):
            own = self._averages[index]
            if parameter.grad is not None and own is not None:
                self._averages[index] = parameter.grad
                parameter.grad = own if scale == 1.0 else own.mul_(scale)

    def _discard_round(self, counters: Handle, missing: list[int]) -> None:
        self._wait(counters)
        while self._handles:
            self._wait(self._handles.popitem()[1])
        for index in missing:
            self._trainable[index].grad = None

    def _post_vote(self, own: _Vote) -> Handle:
        rates = sum(float(group["lr"]) for group in self.optimizer.param_groups)
        own = own._replace(learning_rates=rates, stop_wanted=self._stop_wanted)
        rows = torch.zeros(self.communicator.size, len(own), dtype=torch.float64)
        rows[self.communicator.rank] = torch.tensor(own, dtype=torch.float64)
        return self.communicator.average_async(rows, self._name("vote"))

    def _read_votes(self, vote: Handle) -> list[_Vote]:
        with self._timed("blocked_seconds"):
            votes = [_Vote(*row) for row in (self._wait(vote) * self.communicator.size).tolist()]
        if cause := _irregularity(votes):
            self._stop_averaging_early(cause)
        return votes

    def _missing(self) -> list[int]:
        return [index for index, parameter in enumerate(self._trainable) if parameter.grad is None]

    def _gradients(self) -> list[torch.Tensor]:
        return [parameter.grad for parameter in self._trainable if parameter.grad is not None]

    def _buffers(self) -> list[torch.Tensor]:
        buffers = (module._buffers.get(name) for module, name in self._buffer_places)
        return [each for each in buffers if each is not None and not each.is_complex()]

    def _sample(self) -> torch.Tensor:
        """A few thousand elements of the gradients. `GradScaler.unscale_` and `.data` leave no other trace."""
        gradients = self._gradients()
        chosen = gradients[:: max(1, len(gradients) // _NUM_SAMPLED_TENSORS)]
        parts = [each.as_strided((min(each.numel(), _NUM_SAMPLED_ELEMENTS),), (1,)) for each in chosen]
        return (torch.cat(parts) if parts else torch.empty(0)).detach().cpu().double()

    def _scale(self) -> float | None:
        """The number by which the loop has multiplied the mean, as unscaling and clipping do; None if there is none."""
        now, placed = self._sample(), self._placed_sample
        if now.shape != placed.shape:
            return None
        scale = float(now.norm() / placed.norm()) if placed.any() else 1.0
        return (
            scale if torch.dist(now, scale * placed) <= 1e-2 * now.norm() else None
        )  # bfloat16 rounds that coarsely


def _irregularity(votes: list[_Vote]) -> str:
    """Why the early mean is not the right one in this step; empty if it is, or if there is none."""
    if any(each.averages for each in votes) and any(each.steps for each in votes):
        return "ranks ran different numbers of backward passes before step()"
    norms = [each.sampled_norm for each in votes if each.holds_mean]
    if norms and len({round(each.num_samples) for each in votes} - {0}) > 1:
        return "ranks gave step() different numbers of samples"
    sums = [each.sampled_sum for each in votes if each.holds_mean]
    if norms and max(max(norms) - min(norms), max(sums) - min(sums)) > 1e-3 * max(norms):
        return "ranks scaled or changed their gradients in different ways before step()"
    return ""


def _versions(tensors: list[torch.Tensor]) -> list[tuple[int, int]]:
    return [(id(each), 0 if each.is_inference() else each._version) for each in tensors]


def _fingerprint(buffers: list[torch.Tensor]) -> object:
    """Changes when the buffers do. Writes through `.data` change no version, so some values are added up as well."""
    samples = [each.detach().flatten()[:: each.numel() // _NUM_SAMPLED_ELEMENTS + 1] for each in buffers]
    sums = [each.double().sum().to(samples[0].device) for each in samples]
    return _versions(buffers), torch.stack(sums).nan_to_num().tolist() if sums else []


def _buffers_that_affect_training(model: nn.Module) -> list[tuple[nn.Module, str]]:
    """DDP copies all buffers from rank 0 in every step, but running statistics matter only in `consensus()`."""
    return [
        (module, name)
        for module in model.modules()
        if not isinstance(module, nn.modules.batchnorm._NormBase)
        for name, _ in module.named_buffers(recurse=False)
    ]
