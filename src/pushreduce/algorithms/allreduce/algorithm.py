"""SGD-AR, synchronous all-reduce SGD, which averages the gradients of all workers before every step.

A post-accumulate-gradient hook starts the all-reduce of a bucket of gradients as soon as `backward()` has computed them
(`GradientSender`), so communication overlaps the rest of the backward pass.

The mean is taken over samples: sum_i b_i g_i / sum_i b_i, where b_i is the number of samples of rank i in this round,
or 0 if its data has run out. The hook does not know b_i yet, so it sends g_i unweighted. This is correct up to a factor
if all contributing ranks have the same b_i. Otherwise a second all-reduce corrects the mean. That is unnecessary if the
loop divides every rank's summed loss by the same number D (`loss_divisor`), because the hook then sends b_i g_i / D.

`GradientBuckets` averages and compresses the gradients. What a message leaves out is added to the next gradient (error
feedback: Seide et al. 2014, Karimireddy et al. 2019). A run may resume in any format, or without compression.

In every round, each rank sends one control message (`control_messages.py`), and is doing one of three things:

    stepping     in `step()`: it contributes its gradient, unless all ranks hold the mean already
    finishing    in `finish()`: it contributes zeros, and takes the others' updates
    averaging    at the end of a backward pass: the mean replaces the gradients, and there is no update

Averaging happens only in other people's loops, where `backward()` must return with the mean in `.grad`, as under DDP.
Unlike DDP, this does not require equal batches or equally many backward passes. If the ranks' votes show that the early
mean was the wrong one, all ranks return to their own gradients, and from then on average in `step()` only. Such a round
resets the residuals, which belong to the gradients that were sent.

The votes of the step cost a round trip after the mean has arrived. A trainer whose own code leads from the mean to the
step therefore announces that step when it averages. If all ranks do so, the step sends no control message.

Different loss scales show in a sample of the gradients, and reading that would make the CPU wait for a GPU. On a GPU,
ranks therefore vote with the previous step's sample. They vote again with the current one only in the first few rounds,
and if anything is irregular. If only the previous step was irregular, they take rank 0's weights and optimizer state.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import cached_property
from itertools import accumulate
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from pushreduce import torch_private
from pushreduce.algorithms.allreduce.control_messages import (
    ControlMessages,
    Round,
    Vote,
    announces_step,
    batch_sizes,
    gives_no_mean,
    irregularity,
    is_regular,
    needs_own_gradients,
    samples_differ,
    with_sample,
)
from pushreduce.algorithms.allreduce.running_statistics import RunningStatistics
from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.early_average import EarlyAverage, Gathered
from pushreduce.algorithms.base.finite import sum_of
from pushreduce.algorithms.base.local_update import rate_of
from pushreduce.algorithms.base.progress import Stats
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.averaged_gradients import Contributions
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.algorithms.components.learning_rate_check import LearningRateCheck
from pushreduce.algorithms.components.optimizer_state import broadcast_state
from pushreduce.algorithms.components.watched_buffers import WatchedBuffers, versions_of
from pushreduce.communication.interface.errors import RankEndedError, UsageError
from pushreduce.communication.interface.host_copy import HostCopy
from pushreduce.communication.interface.remedies import remedy
from pushreduce.compression.bit_chooser import BitChooser
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.gradient_sender import GradientSender, buckets_for
from pushreduce.compression.setting import Compression

logger = logging.getLogger(__name__)

_NUM_SAMPLED_TENSORS = 16
_NUM_SAMPLED_ELEMENTS = 1024
_BEFORE_UPDATE, _AFTER_UPDATE = 1, 2
"""The values of `Vote.changed_buffers` that ask for rank 0's buffers."""
_NUM_EXACT_ROUNDS = 4
_NON_FINITE_SECONDS = 20.0
"""How long a failing rank waits for the others, whose script may have repaired their gradients unnoticed."""


class AllReduceSGD(Algorithm):
    """One worker of synchronous all-reduce SGD.

    In addition to the gradients, it stores one model size for the buckets, on a GPU only until the means are cleared.
    Compression adds one for the residual, and keeps both in at least float32. A step briefly needs one more if the
    batch sizes differ and there is no `loss_divisor`, or if a rank without gradients has to set its residual aside.

    A backward pass inside `accumulating()` sends nothing. If the last pass of a step is inside it too, `step()` sends
    the gradients. A loop must work that way if it changes the gradients before `step()` (its own clipping,
    `GradScaler.unscale_`), or if it may omit `step()` on one rank. An omitted gradient does not count, and the other
    ranks wait for that rank's next one.

    Args:
        settings: the compression of the gradients. By default, they are not compressed.

    See `Algorithm` for the other arguments.
    """

    replicas_are_identical = follows_shares = True
    gather_async: Callable[[str, bytes], Gathered] | None = None

    def _set_up_worker(self, settings: AllReduceSettings | None, seed: int) -> None:
        self.settings = settings or AllReduceSettings()
        self._trainable = self.parameters.parameters
        # All ranks are in the same round, so any difference in learning rates separates the replicas permanently.
        learning_rate_check = LearningRateCheck(self.communicator.rank, tolerance=1e-6, patience_steps=1)
        self._contributions = Contributions(self._trainable, self.optimizer, learning_rate_check)
        self._own: list[torch.Tensor | None] = []
        """This rank's own gradients, from when the means replace them in `.grad` until the end of the round."""
        self._acts_like_ddp = isinstance(self, EarlyAverage) and self.communicator.size > 1
        self._set_up_buckets(seed)
        self._traced_format: tuple[str, list[list[int]]] = ("none", [])
        """The name of the format and the parameters of each compressed message, as the trace has them so far."""
        self._format = self._traced_format
        """The same for the latest gradients."""
        self._accumulating = False
        self._loss_divisor = 0  # D of the current step, or 0 if there is none.
        self._round = 0
        self._own_sums: dict[int, torch.Tensor] = {}
        """`_sum_of_own()` of the last two steps, for accelerators, where a non-finite value is detected a step late."""
        self.averages_early = False
        self.is_averaged = self._mean_is_outdated = self._have_diverged = False
        self._placed: list[tuple[int, int]] = []
        self._placed_sample = torch.empty(0, device="cpu")
        self._votes_late = self.parameters.device.type == "cuda" or self.communicator.mixes_devices
        self._own_vote = Vote()
        self._announced: Round | None = None
        """The round that has given the mean in `.grad`, if all ranks have announced their step in it."""
        self._changed_buffers = 0
        """The value of `Vote.changed_buffers` that has been found since the last step."""
        self._previous_sample: HostCopy | None = None
        self._hooks: list[RemovableHandle] = []
        self.copies_buffers: Callable[[], bool] = lambda: True
        self._statistics: RunningStatistics | None = None
        self._buffers: WatchedBuffers | None = None
        if self._acts_like_ddp:
            # The caller has the hooks, because it knows which backward passes only accumulate.
            statistics = RunningStatistics(self.model, self.communicator, self._name("statistics"))
            self._statistics = statistics if statistics.has_layers else None
            buffers = WatchedBuffers(self.model)
            self._buffers = buffers if buffers.has_places else None
        elif self.communicator.size > 1:  # A single rank's gradients are already the mean.
            self._hooks = [
                parameter.register_post_accumulate_grad_hook(
                    lambda _, index=index: self._gradient_ready(index)
                )
                for index, parameter in enumerate(self._trainable)
            ]

    def _set_up_buckets(self, seed: int) -> None:
        """Creates the buckets and their sender. With "auto", it is collective, because it measures the link."""
        compression = self.settings.chosen_compression if self.communicator.size > 1 else Compression()
        self._buckets, self._layout = buckets_for(
            self.communicator,
            self._trainable,
            compression,
            # Low-rank factors are small, and scripts' stored states hold the bases of a single message.
            overlaps=not (self._acts_like_ddp and compression.rank),
            name=self._name("gradients"),
            seed=seed,
            has_residuals=not self.settings.without_residual,
        )
        self._sender = GradientSender(self._buckets, self._trainable, self._layout, self.stats)

    @property
    def bit_chooser(self) -> BitChooser | None:
        """What chooses the number of bits for `compression="auto"`. It is None otherwise."""
        return self._buckets.chooser

    # -- steps -----------------------------------------------------------------------------------------------------

    @contextmanager
    def accumulating(self) -> Iterator[None]:
        before = self._accumulating
        self._accumulating = True
        try:
            yield
        finally:
            self._accumulating = before

    def _step(self, num_samples: int) -> None:
        if self.communicator.size == 1:  # The rank's gradients are already the mean.
            self._end_round(num_samples, num_samples, stop_wanted=self._stop_wanted)
            return
        if (announced := self._announced) is not None and self.is_averaged and num_samples > 0:
            self._take_announced_step(announced, num_samples)
            return
        if not self._acts_like_ddp:
            self._refuse_changed()
        own = self._vote_of_step(num_samples) if self._acts_like_ddp else Vote()
        messages = self._begin_round(own, num_samples)
        knows_weight = self._loss_divisor or not self._weights_before_sending
        # Without samples, the counters must first show that the zeros are needed, unless the others share the batch.
        is_idle = self.relative_batch_size == 0 and not self._acts_like_ddp
        if is_idle or (num_samples > 0 and knows_weight and not own.holds_mean):
            self._post_gradients()
        agreed = self._read(messages)
        self._copy_changed_buffers(agreed.votes, _BEFORE_UPDATE)
        if self._statistics is not None:
            with self._timed("blocked_seconds"):
                self._statistics.end_step()
        if own.holds_mean and needs_own_gradients(agreed.votes):
            self._take_back_mean(agreed.votes)
        if any(vote.averages for vote in agreed.votes):  # Those ranks will send again in their own step().
            self._discard_round()
            self._step(num_samples)
        else:
            self._update(agreed, num_samples)
            self._copy_changed_buffers(agreed.votes, _AFTER_UPDATE)
        if self._have_diverged:
            self._have_diverged = False
            self._take_state_of_rank_0()

    def _take_announced_step(self, announced: Round, num_samples: int) -> None:
        self._announced = self._previous_sample = None
        self.is_averaged = False
        if self._statistics is not None:
            with self._timed("blocked_seconds"):
                self._statistics.end_step()
        samples = num_samples * self.communicator.size
        self._end_round(num_samples, samples, stop_wanted=announced.num_stopping > 0)

    def _take_divisor(self, num_samples: int, loss_divisor: int | None) -> None:
        if self.communicator.size == 1:
            super()._take_divisor(num_samples, loss_divisor)
        else:
            self._loss_divisor = loss_divisor or 0

    def _skip_step(self) -> None:
        """Takes part in the round without a gradient, because the other ranks wait for this one."""
        self._contributions.withdraw()
        self._step(0)

    def _refuse_changed(self) -> None:
        """Raises RuntimeError if a gradient has changed since it was sent, because the other ranks would miss the
        change.
        """
        if (parameter := self._sender.changed()) is not None:
            raise RuntimeError(
                f"the gradient of {self._trainable_set.name(parameter)} was changed between backward(), which "
                "sends it, and step(): give max_grad_norm or the GradScaler to the algorithm, or "
                "wrap backward() in `with algorithm.accumulating():`"
            )

    def _finish(self) -> Waits[None]:
        if self.is_in_flight and not self._acts_like_ddp:
            raise RuntimeError("gradients are in flight: call step() before finish()")
        if self.communicator.size == 1:
            self._end_round(0, 0, stop_wanted=self._stop_wanted)
            return
        own = self._own
        while True:  # Ranks that still have data need this rank's zeros in their rounds.
            self._contributions.withdraw()
            messages = self._begin_round(Vote(), 0, finishing=True)
            with self._timed("blocked_seconds"):
                yield Wait(messages.done)
            agreed = self._read(messages)
            if gives_no_mean(agreed.votes):
                self._discard_round()
            elif any(vote.averages for vote in agreed.votes):
                self._receive_means()  # The other ranks keep these means until their step.
            else:
                self._update(agreed, 0)
            if agreed.num_finishing == self.communicator.size:
                break
            self._mean_is_outdated = True  # The other ranks have taken a step without this one.
        if self.is_averaged:
            self._own = own
        # A run that resumes from here names its format again, and must have this trace.
        if self._traced_format[1]:
            self._traced_format = ("", [])

    def _gradient_ready(self, index: int) -> None:
        """Adds one gradient to its bucket. A hook calls it inside `backward()`, once per parameter."""
        if self._accumulating:
            return
        if index in self._sender.ready:
            raise RuntimeError(
                "backward() ran twice before step(): wrap all but the last in `with algorithm.accumulating():`. If "
                "a step may be skipped, wrap them all, or give the GradScaler to the algorithm"
            )
        self._send_early(index, 1.0)

    def _send_early(self, index: int, weight: float) -> None:
        # `_timed` is too slow for code that runs once per parameter and step.
        clock = self.communicator.clock
        start = clock.now()
        self._sender.add(index, weight)
        if self.device_timer is None:  # A GPU keeps computing meanwhile.
            self.stats.communication_seconds += clock.now() - start

    # -- a round ---------------------------------------------------------------------------------------------------

    def _begin_round(self, own: Vote, num_samples: int, *, finishing: bool = False) -> ControlMessages:
        """Sends this rank's control message."""
        self._announced = None
        divisor = self._loss_divisor if num_samples > 0 else 0
        counts = [num_samples**2, num_samples > 0, finishing, self._stop_wanted, divisor]
        self._own_counters = [*counts, *self._contributions.own(num_samples)]
        if not self._acts_like_ddp:
            return self._post_control(None)
        self._own_vote = own._replace(
            learning_rates=sum(rate_of(group) for group in self.optimizer.param_groups),
            sent_too_early=self._sender.changed() is not None,
        )
        return self._post_control(self._own_vote)

    def _post_control(self, vote: Vote | None) -> ControlMessages:
        with self._timed("communication_seconds"):
            return ControlMessages(
                self.communicator, self._name("tally"), self._own_counters, vote, self.gather_async
            )

    def _wait_for(self, messages: ControlMessages) -> Round:
        with self._timed("blocked_seconds"):
            return messages.read(self._wait(messages))

    def _read(self, messages: ControlMessages) -> Round:
        """Waits for all control messages, and discards gradients that were sent before they were final."""
        agreed = self._wait_for(messages)
        votes = agreed.votes
        if any(vote.steps for vote in votes):  # Only a step can show that an early mean is wrong.
            agreed = self._review_early_mean(agreed)
        if any(vote.sent_too_early for vote in votes):
            self._discard_round()
        return agreed

    def _review_early_mean(self, agreed: Round) -> Round:
        """Stops averaging early if the steps are irregular. Returns the round, in which GPUs may have voted again."""
        votes = agreed.votes
        own = self._own_vote
        cause = irregularity(votes)
        is_sure = is_regular(votes) and self._round >= _NUM_EXACT_ROUNDS
        if self._votes_late and any(vote.holds_mean for vote in votes) and not is_sure:
            self._have_diverged = all(vote.holds_mean for vote in votes) and samples_differ(votes)
            agreed = self._wait_for(
                self._post_control(self._with_current_sample(own) if own.holds_mean else own)
            )
        cause = irregularity(agreed.votes) or cause
        if cause:
            self._stop_averaging_early(cause)
        return agreed

    def _discard_round(self) -> None:
        """Completes the all-reduces that any rank may have started, and ignores their means."""
        self._receive_means()
        self._buckets.reset_residuals()

    def _post_gradients(self) -> None:
        with self._timed("communication_seconds"):
            self._sender.send_remaining(1.0)

    def _receive_means(self) -> list[torch.Tensor]:
        name = self._buckets.compression.name  # With "auto", the end of the round may change it.
        with self._timed("blocked_seconds"):
            means = self._sender.receive(self._wait)
        self._format = name, sorted(self._buckets.compressed_indices)
        return means

    def _update(self, agreed: Round, num_samples: int) -> None:
        """Ends a round in which no rank only averages, with the same update on every rank.

        A script's ranks that take different numbers of steps are at different points of their schedules. They update at
        the mean of their learning rates, so that the replicas stay identical.
        """
        votes = agreed.votes
        groups = self.optimizer.param_groups
        own_learning_rates = [group["lr"] for group in groups]
        if is_regular(votes):
            if self._votes_late:
                self._previous_sample = HostCopy(self._sample())
            self._contributions.place(
                [parameter.grad for parameter in self._trainable], agreed.contributions, num_samples
            )
        else:
            self._place_means(self._weight_by_samples(agreed, num_samples), num_samples)
        if self._acts_like_ddp:
            for group, learning_rate in zip(groups, own_learning_rates, strict=True):
                group["lr"] = learning_rate
        rates_differ = agreed.samples > 0 and len({vote.learning_rates for vote in votes}) > 1
        with self._contributions.at_mean_rates(agreed.contributions) if rates_differ else nullcontext():
            self._end_round(num_samples, agreed.samples, stop_wanted=agreed.num_stopping > 0)

    @property
    def _has_residuals(self) -> bool:
        """Whether the coming round is compressed with error feedback."""
        return not (self._buckets.compression.is_none or self.settings.without_residual)

    @property
    def _weights_before_sending(self) -> bool:
        return self._acts_like_ddp and self._has_residuals

    def _weight_by_samples(self, agreed: Round, num_samples: int) -> Round:
        """Weights unequal batches before they are compressed, because a later correction would be uncompressed."""
        sizes = batch_sizes(agreed.votes)
        if not self._weights_before_sending or len(sizes) < 2 or agreed.loss_divisors != 0:
            return agreed
        self._loss_divisor = max(sizes)
        with torch.no_grad():
            for gradient in self._gradients():
                gradient.mul_(num_samples / self._loss_divisor)
        return agreed._replace(loss_divisors=agreed.num_contributing * self._loss_divisor)

    def _place_means(self, agreed: Round, num_samples: int) -> None:
        """Sends the remaining gradients, and puts their means over all ranks' samples in `.grad`."""
        samples = agreed.samples
        contributions = agreed.contributions
        num_contributing = agreed.num_contributing
        divisors = agreed.loss_divisors
        if samples == 0:
            self._sender.forget_ready()
            return
        self._post_gradients()
        averages = self._receive_means()
        with self._timed("communication_seconds"), torch.no_grad():
            # A block with other values may not keep the zeros of a parameter that no rank has used.
            totals = contributions[: len(averages)].tolist()
            if unused := {index: averages[index] for index, total in enumerate(totals) if not total}:
                self._buckets.keep_discarded(unused)
            if divisors > 0:
                if num_samples > 0 and divisors != num_contributing * self._loss_divisor:
                    raise ValueError(
                        "ranks divide their losses by different numbers: give all one loss_divisor"
                    )
                factor = self.communicator.size * divisors / (num_contributing * samples)
                if factor != 1:
                    torch_private.foreach_mul_(averages, factor)
            elif num_contributing * agreed.squared_samples != samples**2:
                self._correct_for_unequal_samples(averages, num_samples, samples)
            elif 0 < num_contributing < self.communicator.size:
                torch_private.foreach_mul_(averages, self.communicator.size / num_contributing)
            self._own = [parameter.grad for parameter in self._trainable]
            self._contributions.place(averages, contributions, num_samples)
            if self.parameters.device.type == "cuda":
                self._own_sums[self._step_number] = self._sum_of_own()
                self._own_sums.pop(self._step_number - 2, None)

    def _end_round(self, num_samples: int, samples: int, *, stop_wanted: bool) -> None:
        """Applies the mean gradient in `.grad`. `num_samples` counts this rank's samples, and `samples` those of all
        ranks.
        """
        if samples > 0:
            self._local_update()
        self._own = []
        if self._recorder is not None:
            facts = self._facts_of_new_format()
            if self._loss_divisor > 0 and num_samples > 0:
                facts["loss_divisor"] = self._loss_divisor
            self._record(
                "round",
                round=self._round,
                num_samples=num_samples,
                learning_rate=self._learning_rate,
                **facts,
            )
        self._round += 1
        self.progress.agreed_samples += samples
        self.progress.stop_requested = self.progress.stop_requested or stop_wanted

    def _facts_of_new_format(self) -> dict[str, Any]:
        """Returns the trace's entries for the format of the gradients, if that has changed. See `oracle.py`."""
        if self._format == self._traced_format:
            return {}
        name, messages = self._traced_format = self._format
        starts = list(accumulate((parameter.numel() for parameter in self._trainable), initial=0))
        pieces = [
            [[starts[index], index, *self._trainable[index].shape] for index in indices]
            for indices in messages
        ]
        return {"compression": name, "pieces": pieces, "keeps_zeros": True}

    def _correct_for_unequal_samples(
        self, averages: list[torch.Tensor], num_samples: int, samples: int
    ) -> None:
        """Adds the mean of (n b_i / sum_j b_j - 1) g_i, which is the sample-weighted mean minus the plain mean."""
        factor = self.communicator.size * num_samples / samples - 1.0
        self._corrections.send_remaining(factor)
        torch_private.foreach_add_(averages, self._corrections.receive(self._wait))

    @cached_property
    def _corrections(self) -> GradientSender:
        """The sender of the second all-reduce, which is exact and does not count in `stats`."""
        buckets = GradientBuckets(
            self.communicator, self._trainable, Compression(), name=self._name("scaled")
        )
        return GradientSender(buckets, self._trainable, self._layout, Stats())

    # -- averaging at the end of backward(), as DDP does: see `EarlyAverage` ---------------------------------------

    def after_accumulating(self, index: int, weight: float) -> None:
        if self.averages_early and not self.is_averaged:
            try:
                self._send_early(index, weight)
            except RankEndedError:  # See `average_gradients`.
                self.averages_early = False

    def after_weighted_pass(self) -> None:
        self._sender.allow_scaling()

    def average_gradients(self, samples_of_step: int = 0) -> None:
        if self.averages_early and (agreed := self._begin_average(self._vote_of_average(samples_of_step))):
            statistics = self._statistics
            if (
                statistics is not None
                and self.copies_buffers()
                and all(vote.averages for vote in agreed.votes)
            ):
                statistics.send()
            self._place_means(agreed, 1)
            self.is_averaged = True
            self._placed = versions_of(self._gradients())
            self._placed_sample = self._sample()
            self._announced = agreed if announces_step(agreed.votes) else None

    def _begin_average(self, own: Vote) -> Round | None:
        """Sends the vote beside the remaining gradients. Returns the round, unless its mean would be the wrong one."""
        self._refuse_unready()
        if not self._sender.fit():
            self.refuse_moved_parameters()
        self._algorithm_group.begin_step(self)
        self._loss_divisor = 0
        try:
            messages = self._begin_round(own, 1)
            self._post_gradients()
            agreed = self._read(messages)
        except RankEndedError:
            # One rank may continue alone after training, for example for a saliency map. A step would still fail.
            self.averages_early = False
            return None
        if gives_no_mean(agreed.votes):
            self._discard_round()
            return None
        return agreed

    def _vote_of_average(self, samples_of_step: int) -> Vote:
        """Returns a vote that announces the step if the caller has done so, unless the step must copy buffers."""
        if samples_of_step:
            self._changed_buffers = self._when_to_copy_buffers() or self._changed_buffers
        return Vote(averages=1, num_samples=0 if self._changed_buffers else samples_of_step)

    def before_accumulating(self) -> bool:
        if not self.is_averaged:
            return False
        self.is_averaged = False
        is_same = versions_of(self._gradients()) == self._placed
        if not is_same or not torch.equal(self._sample(), self._placed_sample):
            self._own = []
            return False  # The loop has cleared or changed the mean, and continues from that value.
        # Continuing from this rank's own gradient keeps it available in case this step needs a different weighting.
        if self._has_residuals:
            self._return_means_to_residuals()
        self._restore_own(scale=1.0)
        return True

    @torch.no_grad()
    def _return_means_to_residuals(self) -> None:
        """Undoes the error feedback of a round whose gradients will be sent again, with further ones added.

        Each residual gets the mean minus the own gradient. The next message is thus the one that DDP would send.
        """
        for index, (parameter, own) in enumerate(zip(self._trainable, self._own, strict=True)):
            if (mean := parameter.grad) is None:
                continue
            if own is None:  # A residual travels only with a gradient, and the ranks' residuals must add up.
                own = self._own[index] = torch.zeros_like(mean)
            self._buckets.send_again({index: mean - own})

    def after_finish(self) -> None:
        if self._statistics is not None:
            self._statistics.receive()
        if self._mean_is_outdated:
            self._mean_is_outdated = False
            self.before_accumulating()

    def _vote_of_step(self, num_samples: int) -> Vote:
        holds_mean = self.is_averaged and num_samples > 0
        self.is_averaged = False
        own = Vote(
            steps=1,
            num_samples=num_samples,
            holds_mean=holds_mean,
            is_edited=holds_mean and self._votes_late and versions_of(self._gradients()) != self._placed,
            changed_buffers=self._when_to_copy_buffers() or self._changed_buffers,
            buffer_layout=0 if self._buffers is None else self._buffers.layout(),
        )
        self._changed_buffers = 0
        previous = self._previous_sample
        self._previous_sample = None
        if holds_mean and not self._votes_late:
            return self._with_current_sample(own)
        return with_sample(own, previous.wait()) if holds_mean and previous is not None else own

    def _take_back_mean(self, votes: list[Vote]) -> None:
        if (scale := self._scale()) is None:
            raise UsageError(
                f"{irregularity(votes)}, and the mean gradient was edited before that was known: "
                + remedy(
                    "put backward() inside `with optimizer.no_sync():`",
                    if_unchanged="let all ranks make the same backward passes",
                )
            )
        self._restore_own(scale=scale)
        self._buckets.reset_residuals()

    def _restore_own(self, *, scale: float) -> None:
        """Puts this rank's own gradients back in place of the mean."""
        for parameter, own in zip(self._trainable, self._own, strict=True):
            if parameter.grad is not None:
                parameter.grad = own if own is None or scale == 1.0 else own.mul_(scale)
        self._own = []

    def _stop_averaging_early(self, cause: str) -> None:
        if self.averages_early and self.communicator.rank == 0:
            logger.warning(
                "%s, so gradients are averaged in step() from now on: code before step() sees each rank's own "
                "gradients; %s",
                cause,
                remedy(
                    "put an extra backward pass inside optimizer.no_sync(), and clip only with clip_grad_norm_ over "
                    "all parameters",
                    if_unchanged="clip only with clip_grad_norm_ over all parameters",
                ),
            )
        self.averages_early = False

    def leave_buffers(self, local: set[torch.Tensor]) -> None:
        for watcher in (self._buffers, self._statistics):
            if watcher is not None:
                watcher.leave(local)

    def before_evaluation(self) -> None:
        if self._statistics is not None:
            self._statistics.take_latest_of_rank_0()

    def _when_to_copy_buffers(self) -> int:
        """Returns when to broadcast the buffers: `_BEFORE_UPDATE`, `_AFTER_UPDATE`, or 0 for not at all.

        Before is faster, because a broadcast after the update waits for a GPU. But if the script has step hooks, they
        must see each rank's own buffers.
        """
        if self._buffers is None or not (self.copies_buffers() and self._buffers.have_changed()):
            return 0
        has_hooks = any(map(torch_private.has_scripts_step_hooks, parts_of(self.optimizer)))
        return _AFTER_UPDATE if has_hooks else _BEFORE_UPDATE

    def _copy_changed_buffers(self, votes: list[Vote], when: int) -> None:
        if self._buffers is None:
            return
        can_copy = all(vote.steps and vote.buffer_layout == votes[0].buffer_layout for vote in votes)
        if can_copy and max((round(vote.changed_buffers) for vote in votes), default=0) == when:
            name = self._name("buffers")
            device = self.parameters.device
            with self._timed("blocked_seconds"):
                self._buffers.copy_from_rank_0(self.communicator, name, device, self._late_reads)

    def _with_current_sample(self, own: Vote) -> Vote:
        is_edited = versions_of(self._gradients()) != self._placed or self._scale() is None
        return with_sample(own, self._sample().cpu())._replace(is_edited=is_edited)

    def _take_state_of_rank_0(self) -> None:
        states = [self.optimizer.state.get(parameter, {}) for parameter in self._trainable]
        tensors = [value for state in states for value in state.values() if isinstance(value, torch.Tensor)]
        broadcast_state(
            self.communicator,
            [*(parameter.data for parameter in self.parameters.parameters), *tensors],
            self._name("replicas"),
        )

    def _gradients(self) -> list[torch.Tensor]:
        return [parameter.grad for parameter in self._trainable if parameter.grad is not None]

    def _sample(self) -> torch.Tensor:
        """Returns a few thousand elements of the gradients, which reveal edits by `GradScaler.unscale_` or `.data`."""
        gradients = self._gradients()
        chosen = gradients[:: max(1, len(gradients) // _NUM_SAMPLED_TENSORS)]
        parts = [tensor.as_strided((min(tensor.numel(), _NUM_SAMPLED_ELEMENTS),), (1,)) for tensor in chosen]
        return (torch.cat(parts) if parts else torch.empty(0, device="cpu")).detach().double()

    def _scale(self) -> float | None:
        """Returns the factor by which the loop has scaled the mean, as unscaling and clipping do, or else None."""
        now = self._sample()
        placed = self._placed_sample
        if now.shape != placed.shape:
            return None
        scale = float(now.norm() / placed.norm()) if placed.any() else 1.0
        tolerance = 1e-2  # bfloat16 rounds this coarsely.
        return scale if torch.dist(now, scale * placed) <= tolerance * now.norm() else None

    # -- errors and state ------------------------------------------------------------------------------------------

    @property
    def _step_number(self) -> int:
        return self._round + 1

    def _refuse_non_finite(self, step: int) -> None:
        """Raises an error that names the ranks with a non-finite gradient.

        It can communicate, because all ranks hold the same mean and so arrive here in the same step.
        """
        is_late = step < self._step_number  # If so, `.grad` no longer holds that step's mean.
        if self.communicator.size == 1 or (not is_late and self.updater.gradients_are_finite()):
            super()._refuse_non_finite(step)  # Only the update overflowed.
        own = torch.zeros(self.communicator.size, device="cpu")
        own[self.communicator.rank] = not math.isfinite(self._own_sums.get(step, self._sum_of_own()))
        handle = self.communicator.average_async(own, self._name("non_finite"))
        if self._acts_like_ddp and not self.communicator.wait_until(handle.done, _NON_FINITE_SECONDS):
            raise FloatingPointError(
                f"the gradient at step {step} is not finite on rank {self.communicator.rank}, but other ranks have "
                "gone on: change .grad in the same way on all ranks"
                + remedy(", or pass skip_non_finite=True", if_unchanged="")
            )
        ranks = handle.wait().nonzero().flatten().tolist()
        whose = f"on rank {', '.join(map(str, ranks))}" if ranks else "as a sum over the ranks"
        if is_late and not ranks:
            whose += ", or its update overflowed"
        if self.settings.chosen_compression.name == "float16" and not ranks:
            whose += ", or does not fit float16 (bfloat16 has a larger range)"
        raise FloatingPointError(f"the gradient at step {step} is not finite {whose}")

    def _sum_of_own(self) -> torch.Tensor:
        """Returns `sum_of` this rank's own gradients, after they have been swapped with the means."""
        return sum_of([own for own in self._own if own is not None] or [torch.zeros(1, device="cpu")])

    @property
    def is_in_flight(self) -> bool:
        """Whether gradients have been sent for which `step()` has not been called yet."""
        return bool(self._sender.ready) or self._buckets.is_in_flight

    def refuse_in_flight(self) -> None:
        if self.is_in_flight:
            raise RuntimeError("gradients are in flight: call step() first")

    def _state(self) -> dict[str, Any]:
        return {"round": self._round, **self._buckets.state_dict()}

    def _restore(self, state: dict[str, Any]) -> None:
        self._round = state["round"]
        self._buckets.load_state_dict(state)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._buckets.load_state_dict({})

    def close(self) -> None:
        super().close()
        for hook in self._hooks:  # Otherwise the next backward() would send gradients that no rank receives.
            hook.remove()


class DropInAllReduce(AllReduceSGD, EarlyAverage):
    """`AllReduceSGD` for a caller that reports the backward passes, so that they return the mean as under DDP."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self.averages_early = self._acts_like_ddp
