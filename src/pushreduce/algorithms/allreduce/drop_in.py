"""All-reduce SGD that behaves as DDP does in other people's loops: gradients are averaged when `backward()` ends.

DDP requires the same number of backward passes on all ranks, and weights all ranks equally. This class requires
neither. In every round, each rank says what it is doing:

    averaging    at the end of a backward pass: the mean replaces the gradients, and there is no update
    stepping     in `step()`: if all ranks already hold the same mean, only counters are exchanged
    finishing    in `finish()`: it contributes zeros, and takes the others' updates

If some ranks average while others step, or ranks step with different numbers of samples or loss scales, the early
mean was the wrong one. All ranks then return to their own gradients, and from then on average in `step()` only.

Different scales show in a sample of the gradients, and reading that would make the CPU wait for a GPU. On a GPU, ranks
therefore vote with the previous step's sample. They vote again with the current one only in the first few rounds, and
if anything is irregular. If only the previous step was irregular, they take rank 0's weights and optimizer state.
"""

from __future__ import annotations

import logging
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch

from pushreduce.algorithms.allreduce.algorithm import AllReduceSGD
from pushreduce.algorithms.allreduce.buffers import WatchedBuffers, versions_of
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.communicator import Handle
from pushreduce.communication.interface.errors import RankEndedError, UsageError
from pushreduce.communication.interface.host_copy import HostCopy

logger = logging.getLogger(__name__)

_NUM_SAMPLED_TENSORS, _NUM_SAMPLED_ELEMENTS = 16, 1024
_NUM_EXACT_ROUNDS = 4


class _Vote(NamedTuple):
    """A rank's activity in a round. A finishing rank neither averages nor steps."""

    averages: float = 0.0
    steps: float = 0.0
    num_samples: float = 0.0
    holds_mean: float = 0.0
    sampled_norm: float = 0.0
    sampled_sum: float = 0.0
    """The norm and the sum are samples of the rank's mean. They show whether all ranks have changed it in the same way.
    """
    is_edited: float = 0.0
    """Whether the loop has changed the mean other than by unscaling it."""
    changed_buffers: float = 0.0
    buffer_layout: float = 0.0
    """A checksum of the buffers' shapes. A cache may have grown on one rank, and then cannot be copied."""
    learning_rates: float = 0.0
    """The sum over the optimizer's groups."""
    stop_wanted: float = 0.0


class DropInAllReduce(AllReduceSGD, EarlyAverage):
    """All-reduce SGD that averages at the end of `backward()`. The arguments are those of `AllReduceSGD`."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        for hook in self._hooks:  # The loop may accumulate or change gradients after a hook has sent them.
            hook.remove()
        self._votes = self.communicator.size > 1
        # A rounding residual is added to the next gradient, so it must not come from a scaled or overflowed one.
        self.averages_early = self._votes and not self._rounded
        self.is_averaged = False
        self._placed: list[tuple[int, int]] = []
        self._placed_sample = torch.empty(0, device="cpu")
        self._mean_is_outdated = False
        self._buffers = WatchedBuffers(self.model)
        self._votes_late = self.parameters.device.type == "cuda"
        self._own_vote = _Vote()
        self._previous_sample: HostCopy | None = None
        self._have_diverged = False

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
            # One rank may continue alone after training, for example for a saliency map. A step would still fail.
            self.averages_early = False
            return
        if _irregularity(votes):
            self._discard_round(counters, missing)
            return
        self._place_means(counters, 1)
        self.is_averaged = True
        self._placed, self._placed_sample = versions_of(self._gradients()), self._sample()

    def before_accumulating(self) -> bool:
        if not self.is_averaged:
            return False
        self.is_averaged = False
        if versions_of(self._gradients()) != self._placed or not torch.equal(
            self._sample(), self._placed_sample
        ):
            return False  # The loop has cleared or changed the mean, and continues from that value.
        # Continuing from this rank's own gradient keeps it available in case this step needs a different weighting.
        self._restore_own(scale=1.0)
        return True

    def _step(self, num_samples: int) -> None:
        if not self._votes:
            super()._step(num_samples)
            return
        holds_mean = self.is_averaged and num_samples > 0
        self.is_averaged = False
        missing = self._missing()
        own = _Vote(
            steps=1,
            num_samples=num_samples,
            holds_mean=holds_mean,
            changed_buffers=self._buffers.have_changed(),
            buffer_layout=self._buffers.layout(),
        )
        previous, self._previous_sample = self._previous_sample, None
        if holds_mean and not self._votes_late:
            own = self._with_current_sample(own)
        elif holds_mean and previous is not None:
            own = _with_sample(own, previous.wait())
        vote, counters = self._post_vote(own), self._post_counters(num_samples)
        if not holds_mean:
            self._post_gradients()
        votes = self._read_votes(vote)
        self._copy_changed_buffers(votes)  # After the update, a broadcast would wait for a GPU to compute it.
        if _is_regular(votes):
            if self._votes_late:
                self._previous_sample = HostCopy(self._sample())
            self._update(counters, votes, num_samples, has_mean=True)
        else:
            self._average_again(votes, counters, own, missing)
        if self._have_diverged:
            self._have_diverged = False
            self._take_state_of_rank_0()

    def _copy_changed_buffers(self, votes: list[_Vote]) -> None:
        can_copy = all(each.steps and each.buffer_layout == votes[0].buffer_layout for each in votes)
        if can_copy and any(each.changed_buffers for each in votes):
            name, device = self._name("buffers"), self.parameters.device
            with self._timed("blocked_seconds"):
                broadcast_tensors(self.communicator, self._buffers.tensors(), name, device)
            self._buffers.accept()

    def _with_current_sample(self, own: _Vote) -> _Vote:
        is_edited = versions_of(self._gradients()) != self._placed or self._scale() is None
        return _with_sample(own, self._sample().cpu())._replace(is_edited=is_edited)

    def _take_state_of_rank_0(self) -> None:
        states = [self.optimizer.state.get(each, {}) for each in self._trainable]
        tensors = [each for state in states for each in state.values() if isinstance(each, torch.Tensor)]
        broadcast_tensors(self.communicator, [*self.parameters.buffers, *tensors], self._name("replicas"))

    def _update(self, counters: Handle, votes: list[_Vote], num_samples: int, *, has_mean: bool) -> bool:
        """Ends a round in which no rank only averages. Returns whether all ranks were finishing.

        Ranks that take different numbers of steps are at different points of their schedules. They update at the mean
        of their learning rates, so that the replicas stay identical.
        """
        with self._timed("blocked_seconds"):
            sums = self._wait(counters) * self.communicator.size
        reduced = sums[-self._contributions.num_elements :]
        groups = self.optimizer.param_groups
        own_learning_rates = [group["lr"] for group in groups]
        if has_mean:
            self._contributions.place([parameter.grad for parameter in self._trainable], reduced, num_samples)
        else:
            self._place_means(counters, num_samples)
        for group, learning_rate in zip(groups, own_learning_rates, strict=True):
            group["lr"] = learning_rate
        samples = round(reduced[-1].item())
        rates_differ = samples > 0 and len({each.learning_rates for each in votes}) > 1
        with self._contributions.at_mean_rates(reduced) if rates_differ else nullcontext():
            self._end_round(num_samples, samples, stop_wanted=any(each.stop_wanted for each in votes))
        return not any(each.steps for each in votes)

    def _average_again(self, votes: list[_Vote], counters: Handle, own: _Vote, missing: list[int]) -> None:
        """Completes a step in which the gradients have to be sent, because no valid early mean exists."""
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
        if any(each.averages for each in votes):  # Those ranks will send again in their own step().
            self._discard_round(counters, missing)
            self._step(round(own.num_samples))
        else:
            self._update(counters, votes, round(own.num_samples), has_mean=False)

    def _finish(self) -> Waits[None]:
        if not self._votes:
            yield from super()._finish()
            return
        own = self._averages
        if self.is_averaged:  # The rounds below would overwrite this rank's own gradients.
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
            self._mean_is_outdated = True  # The other ranks have taken a step without this one.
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
        learning_rates = sum(float(group["lr"]) for group in self.optimizer.param_groups)
        self._own_vote = own = own._replace(learning_rates=learning_rates, stop_wanted=self._stop_wanted)
        rows = torch.zeros(self.communicator.size, len(own), dtype=torch.float64, device="cpu")
        rows[self.communicator.rank] = torch.tensor(own, dtype=torch.float64, device="cpu")
        return self.communicator.average_async(rows, self._name("vote"))

    def _read_votes(self, vote: Handle) -> list[_Vote]:
        votes = self._wait_for_votes(vote)
        cause, is_sure = _irregularity(votes), _is_regular(votes) and self._round >= _NUM_EXACT_ROUNDS
        if self._votes_late and any(each.holds_mean for each in votes) and not is_sure:
            self._have_diverged = all(each.holds_mean for each in votes) and _samples_differ(votes)
            own = self._own_vote
            votes = self._wait_for_votes(
                self._post_vote(self._with_current_sample(own) if own.holds_mean else own)
            )
        if cause := _irregularity(votes) or cause:
            self._stop_averaging_early(cause)
        return votes

    def _wait_for_votes(self, vote: Handle) -> list[_Vote]:
        with self._timed("blocked_seconds"):
            return [_Vote(*row) for row in (self._wait(vote) * self.communicator.size).tolist()]

    def _missing(self) -> list[int]:
        return [index for index, parameter in enumerate(self._trainable) if parameter.grad is None]

    def _gradients(self) -> list[torch.Tensor]:
        return [parameter.grad for parameter in self._trainable if parameter.grad is not None]

    def _sample(self) -> torch.Tensor:
        """Returns a few thousand elements of the gradients, which reveal edits by `GradScaler.unscale_` or `.data`."""
        gradients = self._gradients()
        chosen = gradients[:: max(1, len(gradients) // _NUM_SAMPLED_TENSORS)]
        parts = [each.as_strided((min(each.numel(), _NUM_SAMPLED_ELEMENTS),), (1,)) for each in chosen]
        return (torch.cat(parts) if parts else torch.empty(0, device="cpu")).detach().double()

    def _scale(self) -> float | None:
        """Returns the factor by which the loop has scaled the mean, as unscaling and clipping do, or else None."""
        now, placed = self._sample(), self._placed_sample
        if now.shape != placed.shape:
            return None
        scale = float(now.norm() / placed.norm()) if placed.any() else 1.0
        tolerance = 1e-2  # bfloat16 rounds this coarsely.
        return scale if torch.dist(now, scale * placed) <= tolerance * now.norm() else None


def _irregularity(votes: list[_Vote]) -> str:
    """Returns why the early mean is wrong for this step. The result is empty if the mean is right or there is none."""
    if any(each.averages for each in votes) and any(each.steps for each in votes):
        return "ranks ran different numbers of backward passes before step()"
    if any(each.holds_mean for each in votes) and len({round(each.num_samples) for each in votes} - {0}) > 1:
        return "ranks gave step() different numbers of samples"
    if _samples_differ(votes):
        return "ranks scaled or changed their gradients in different ways before step()"
    return ""


def _is_regular(votes: list[_Vote]) -> bool:
    return all(each.holds_mean for each in votes) and not _irregularity(votes)


def _samples_differ(votes: list[_Vote]) -> bool:
    norms = [each.sampled_norm for each in votes if each.holds_mean]
    sums = [each.sampled_sum for each in votes if each.holds_mean]
    return bool(norms) and max(max(norms) - min(norms), max(sums) - min(sums)) > 1e-3 * max(norms)


def _with_sample(own: _Vote, sample: torch.Tensor) -> _Vote:
    """Adds a CPU sample of the mean to a vote, which must stay finite because all are read from one average."""
    sample = sample.nan_to_num(0.0, 0.0, 0.0)
    total = float(sample @ torch.arange(len(sample), dtype=sample.dtype, device="cpu").cos())
    return own._replace(sampled_norm=float(sample.norm()), sampled_sum=total)
