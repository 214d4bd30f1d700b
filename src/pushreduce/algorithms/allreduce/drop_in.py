"""All-reduce SGD that behaves as DDP does in other people's loops: `backward()` returns with the mean in `.grad`.

Each bucket of gradients is sent as soon as the backward pass has filled it. If a gradient changes after that, as that
of a layer in several re-entrant checkpoints does, all ranks send their buckets again.

DDP requires the same number of backward passes on all ranks, and weights all ranks equally. This class requires
neither. In every round, each rank says what it is doing:

    averaging    at the end of a backward pass: the mean replaces the gradients, and there is no update
    stepping     in `step()`: if all ranks already hold the same mean, nothing else is sent
    finishing    in `finish()`: it contributes zeros, and takes the others' updates

If some ranks average while others step, or ranks step with different numbers of samples or loss scales, the early
mean was the wrong one. All ranks then return to their own gradients, and from then on average in `step()` only.

A rank cannot undo an update, so `step()` waits for the other ranks' votes. On up to 16 real ranks that takes half a
round trip. The control counters are all-reduced only if the votes show that they differ.

Different scales show in a sample of the gradients, and reading that would make the CPU wait for a GPU. On a GPU, ranks
therefore vote with the previous step's sample. They vote again with the current one only in the first few rounds, and
if anything is irregular. If only the previous step was irregular, they take rank 0's weights and optimizer state.
"""

from __future__ import annotations

import logging
from contextlib import nullcontext
from typing import Any

import torch

from pushreduce.algorithms.allreduce.algorithm import AllReduceSGD
from pushreduce.algorithms.allreduce.buffers import WatchedBuffers, versions_of
from pushreduce.algorithms.allreduce.votes import (
    Poll,
    Vote,
    irregularity,
    is_regular,
    samples_differ,
    with_sample,
)
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.waiting import Wait, Waits, until
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.errors import RankEndedError, UsageError
from pushreduce.communication.interface.host_copy import HostCopy

logger = logging.getLogger(__name__)

_NUM_SAMPLED_TENSORS, _NUM_SAMPLED_ELEMENTS = 16, 1024
_NUM_EXACT_ROUNDS = 4


class DropInAllReduce(AllReduceSGD, EarlyAverage):
    """All-reduce SGD that averages during `backward()`. The arguments are those of `AllReduceSGD`.

    In addition to the gradients, it stores one model size for the buckets, and one more for the residual of
    compression. Compressed gradients are sent only in `step()`, so they do not overlap with the backward pass.
    """

    _overlaps_if_compressed = False

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        for hook in self._hooks:  # The caller's hooks know which backward passes only accumulate.
            hook.remove()
        self._votes = self.communicator.size > 1
        # A residual is added to the next gradient, so it must not come from a scaled or overflowed one.
        self.averages_early = self._votes and self._compression.is_none
        self.is_averaged = False
        self._placed: list[tuple[int, int]] = []
        self._placed_sample = torch.empty(0, device="cpu")
        self._mean_is_outdated = False
        self._buffers = WatchedBuffers(self.model)
        self._votes_late = self.parameters.device.type == "cuda"
        self._own_vote = Vote()
        self._own_counters: list[float] = []
        self._previous_sample: HostCopy | None = None
        self._have_diverged = False

    def after_accumulating(self, index: int) -> None:
        if self.averages_early and not self.is_averaged:
            try:
                self._send_early(index)
            except RankEndedError:  # See `average_gradients`.
                self.averages_early = False

    def average_gradients(self) -> None:
        if not self.averages_early:
            return
        self._refuse_unready()
        if not self._buckets.fit():
            self.refuse_moved_parameters()
        self._algorithm_group.begin_step(self)
        try:
            poll = self._begin_poll(Vote(averages=1), 1)
            self._post_gradients()
            votes = self._read_votes(poll)
        except RankEndedError:
            # One rank may continue alone after training, for example for a saliency map. A step would still fail.
            self.averages_early = False
            return
        sums = self._settle(votes)
        if irregularity(votes):
            self._discard_round()
            return
        self._place_means(sums, 1)
        self.is_averaged = True
        self._placed, self._placed_sample = versions_of(self._gradients()), self._sample()

    def before_accumulating(self) -> bool:
        if not self.is_averaged:
            return False
        self.is_averaged = False
        if versions_of(self._gradients()) != self._placed or not torch.equal(
            self._sample(), self._placed_sample
        ):
            self._own = []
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
        own = Vote(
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
            own = with_sample(own, previous.wait())
        poll = self._begin_poll(own, num_samples)
        if num_samples > 0 and not holds_mean and self._compression.is_none:
            self._post_gradients()
        votes = self._read_votes(poll)
        if num_samples > 0 and not self._compression.is_none:
            self._weight_by_samples(votes, num_samples)
            self._post_gradients()
        self._copy_changed_buffers(votes)  # After the update, a broadcast would wait for a GPU to compute it.
        if is_regular(votes):
            if self._votes_late:
                self._previous_sample = HostCopy(self._sample())
            self._update(votes, num_samples, has_mean=True)
        else:
            self._average_again(votes, own)
        if self._have_diverged:
            self._have_diverged = False
            self._take_state_of_rank_0()

    def _weight_by_samples(self, votes: list[Vote], num_samples: int) -> None:
        """Weights unequal batches before they are sent, because a later correction would be uncompressed."""
        sizes = {round(each.num_samples) for each in votes} - {0}
        if len(sizes) > 1 and self._loss_divisor == 0:
            self._loss_divisor = max(sizes)
            with torch.no_grad():
                for gradient in self._gradients():
                    gradient.mul_(num_samples / self._loss_divisor)
            self._own_counters = self._counters(num_samples, finishing=False)

    def _copy_changed_buffers(self, votes: list[Vote]) -> None:
        can_copy = all(each.steps and each.buffer_layout == votes[0].buffer_layout for each in votes)
        if can_copy and any(each.changed_buffers for each in votes):
            name, device = self._name("buffers"), self.parameters.device
            with self._timed("blocked_seconds"):
                broadcast_tensors(self.communicator, self._buffers.tensors(), name, device)
            self._buffers.accept()

    def _with_current_sample(self, own: Vote) -> Vote:
        is_edited = versions_of(self._gradients()) != self._placed or self._scale() is None
        return with_sample(own, self._sample().cpu())._replace(is_edited=is_edited)

    def _take_state_of_rank_0(self) -> None:
        states = [self.optimizer.state.get(each, {}) for each in self._trainable]
        tensors = [each for state in states for each in state.values() if isinstance(each, torch.Tensor)]
        broadcast_tensors(self.communicator, [*self.parameters.buffers, *tensors], self._name("replicas"))

    def _update(self, votes: list[Vote], num_samples: int, *, has_mean: bool) -> bool:
        """Ends a round in which no rank only averages. Returns whether all ranks were finishing.

        Ranks that take different numbers of steps are at different points of their schedules. They update at the mean
        of their learning rates, so that the replicas stay identical.
        """
        sums = self._settle(votes)
        reduced = sums[-self._contributions.num_elements :]
        groups = self.optimizer.param_groups
        own_learning_rates = [group["lr"] for group in groups]
        if has_mean:
            self._contributions.place([parameter.grad for parameter in self._trainable], reduced, num_samples)
        else:
            self._place_means(sums, num_samples)
        for group, learning_rate in zip(groups, own_learning_rates, strict=True):
            group["lr"] = learning_rate
        samples = round(reduced[-1].item())
        rates_differ = samples > 0 and len({each.learning_rates for each in votes}) > 1
        with self._contributions.at_mean_rates(reduced) if rates_differ else nullcontext():
            self._end_round(num_samples, samples, stop_wanted=any(each.stop_wanted for each in votes))
        return not any(each.steps for each in votes)

    def _average_again(self, votes: list[Vote], own: Vote) -> None:
        """Completes a step in which the gradients have to be sent, because no valid early mean exists."""
        # In the other cases all ranks hold the mean, and keeping it keeps their edits.
        needs_own = irregularity(votes) and (
            any(each.averages or (each.num_samples and not each.holds_mean) for each in votes)
            or not any(each.is_edited for each in votes)
        )
        if own.holds_mean and needs_own:
            if (scale := self._scale()) is None:
                raise UsageError(
                    f"{irregularity(votes)}, and the mean gradient was edited before that was known: put "
                    "backward() inside `with optimizer.no_sync():`"
                )
            self._restore_own(scale=scale)
        if any(each.averages for each in votes):  # Those ranks will send again in their own step().
            self._settle(votes)
            self._discard_round()
            self._step(round(own.num_samples))
        else:
            self._update(votes, round(own.num_samples), has_mean=False)

    def _finish(self) -> Waits[None]:
        if not self._votes:
            yield from super()._finish()
            return
        own = self._own
        while True:
            self._contributions.withdraw()
            poll = self._begin_poll(Vote(), 0, finishing=True)
            with self._timed("blocked_seconds"):
                yield Wait(poll.done)
            votes = self._read_votes(poll)
            if any(each.averages for each in votes):
                self._settle(votes)
                self._discard_round()
            elif self._update(votes, 0, has_mean=False):
                break
            self._mean_is_outdated = True  # The other ranks have taken a step without this one.
        if self.is_averaged:
            self._own = own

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
        for parameter, own in zip(self._trainable, self._own, strict=True):
            if parameter.grad is not None:
                parameter.grad = own if own is None or scale == 1.0 else own.mul_(scale)
        self._own = []

    def _discard_round(self) -> None:
        """Completes the all-reduces that any rank may have started, and ignores their means."""
        self._post_gradients()
        with self._timed("blocked_seconds"):
            self._buckets.receive(self._wait)

    def _settle(self, votes: list[Vote]) -> torch.Tensor:
        """Sends what the votes call for, and returns the sums of the control counters. It is collective."""
        if any(each.sent_too_early for each in votes):
            self._discard_round()
        if not is_regular(votes) and any(each.averages or each.num_samples for each in votes):
            self._post_gradients()
        if all(each.counters == votes[0].counters for each in votes):
            return (
                torch.tensor(self._own_counters, dtype=torch.float64, device="cpu") * self.communicator.size
            )
        return self._sums_of(self._post_counters(self._own_counters))

    def _begin_poll(self, own: Vote, num_samples: int, *, finishing: bool = False) -> Poll:
        self._own_counters = self._counters(num_samples, finishing=finishing)
        self._own_vote = own._replace(
            learning_rates=sum(float(group["lr"]) for group in self.optimizer.param_groups),
            stop_wanted=self._stop_wanted,
            counters=hash(tuple(self._own_counters)) % 2**48,  # Numbers have the same hash in every process.
            sent_too_early=self._buckets.changed() is not None,
        )
        return self._post_vote(self._own_vote)

    def _post_vote(self, own: Vote) -> Poll:
        return Poll(self.communicator, self._name("vote"), own, self.gather_async)

    def _read_votes(self, poll: Poll) -> list[Vote]:
        votes = self._wait_for_votes(poll)
        cause, is_sure = irregularity(votes), is_regular(votes) and self._round >= _NUM_EXACT_ROUNDS
        if self._votes_late and any(each.holds_mean for each in votes) and not is_sure:
            self._have_diverged = all(each.holds_mean for each in votes) and samples_differ(votes)
            own = self._own_vote
            votes = self._wait_for_votes(
                self._post_vote(self._with_current_sample(own) if own.holds_mean else own)
            )
        if cause := irregularity(votes) or cause:
            self._stop_averaging_early(cause)
        return votes

    def _wait_for_votes(self, poll: Poll) -> list[Vote]:
        with self._timed("blocked_seconds"):
            self._run(until(poll.done))
            return poll.wait()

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
