"""The rounds of streaming Local SGD (`algorithm.py`) among a fixed set of workers.

The fragments take turns. Each is sent at its own step of a block of H local steps, and applied D steps later. At their
own pace, workers take further steps while they wait for a mean, so H and D count the steps of the slowest one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from statistics import fmean
from typing import Any, Unpack

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.batch_queue import Claimant
from pushreduce.algorithms.base.waiting import Waits, until
from pushreduce.algorithms.components.control_counters import ControlCounters
from pushreduce.algorithms.families.counted_rounds import InFlight
from pushreduce.algorithms.localsgd.blocks import Blocks
from pushreduce.algorithms.localsgd.replicas import agree_on_weights, is_at
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.streaming.algorithm import Round, StreamingLocalSGD
from pushreduce.algorithms.streaming.fragment import Fragment, Gain
from pushreduce.algorithms.streaming.own_pace import OwnPace
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.handles import CombinedHandle, Handle


class FixedRounds(Blocks):
    """One worker. The `settings` must be `is_lean`. See `Algorithm` for the other arguments.

    It records the events of `LocalSGD`, whose oracle replays them.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: LocalSGDSettings,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        self.settings = settings
        rounds_per_step = settings.num_fragments / settings.local_steps
        super().__init__(model, optimizer, communicator, rounds_per_step=rounds_per_step, **shared)
        self._rule = StreamingLocalSGD(
            self,
            settings,
            num_workers=communicator.size,
            offloads=settings.offload,
            late_reads=self._late_reads,
        )
        self._num_fragments = len(self._rule.fragments)
        self._keeps_residual = self._rule.format is not None
        self._sent: deque[tuple[Round, Handle]] = deque()  # Each has the average of its counters.
        self._applied: ControlCounters | None = None
        """The summed counters of the oldest round in flight, once its outer step has been taken."""
        self._pace = OwnPace(communicator, settings) if settings.pace == "own" else None
        self.follows_shares = self._pace is None
        self._batch_sizes: deque[float] = deque(maxlen=settings.local_steps)
        """The `relative_batch_size` of each step of the last block, including skipped ones."""
        if self._pace is not None:
            self.has_own_pace = True
            self._learning_rate_check.remedy = (
                "the ranks take different numbers of steps, so compute the rate from optimizer.global_samples"
            )
        self._begin_blocks(0)

    def _local_step(self, num_samples: int) -> None:
        self._local_update()
        self._count_step(num_samples)
        self._rule.count_step()
        if self._pace is not None:
            self._pace.count_step()
        with self._rule.after_update():
            self._after_local_step(may_run_ahead=self.has_own_pace)

    def _after_local_step(self, *, may_run_ahead: bool = False) -> None:
        self._num_local_steps += 1
        self._batch_sizes.append(self.relative_batch_size)
        self._rule.follow()  # Rounds may have been applied since the last step, by `assist` or `accumulating`.
        while self._is_mean_due or self._is_message_due:
            if not self._is_mean_due:
                self._send()
            elif may_run_ahead and self._runs_ahead():
                self._num_local_steps -= 1  # The schedule stands still until the mean arrives.
                return
            else:
                self._synchronise()

    def accumulating(self) -> AbstractContextManager[None]:
        """Starts the outer step that is due after this step, so that an offloading GPU copies beside the passes.

        A script sees no sign of that, because neither the weights nor `progress` change before the step.
        """
        with self._algorithm_group.lock:
            is_due = self._num_local_steps + 1 >= self._start_of_round(0) + self.settings.delay_steps
            may_start = self._rule.staging.is_offloaded and self._in_flight and self._applied is None
            if may_start and is_due and self._in_flight[0].handle.done():
                with self._timed("communication_seconds"):
                    self._applied = self._take_outer_step()
        return nullcontext()

    def _send(self, *, finishing: bool = False, offers: bool = True) -> None:
        rule = self._rule
        number = self._round + len(self._in_flight)
        index = number % self._num_fragments
        fragment = rule.fragments[index]
        name = self._name(f"weights.{index}")
        with self._timed("communication_seconds"), torch.no_grad():
            self._leave_drain(is_stepping=True)
            offer = rule.offer(fragment) if offers else None
            weight = self._weight_of_change()
            num_steps = offer.num_steps if offer else 0
            handles = []
            if self._pace is not None:  # Small messages go first, so that they can be fused.
                has_unsent = any(rule.unsent_steps.values())
                claims = offers and not finishing
                handles.append(self._pace.send(f"{name}.pace", weight, num_steps, has_unsent, claims=claims))
                weight *= num_steps / self.settings.local_steps or 1.0
            own = self._own_counters(finishing=finishing)
            message = torch.empty(own.LENGTH, dtype=self.parameters.payload_dtype, device="cpu")
            own.write_to(message)
            counters = self.communicator.average_async(message, f"{name}.counters", out=message)
            sent = rule.send(self.communicator, name, fragment, offer, weight)
        handle = CombinedHandle([counters, sent.handle, *handles], sent.handle.wait)
        self._in_flight.append(InFlight(handle, own.samples, own.learning_rate))
        self._sent.append((sent, counters))
        self.stats.messages += 1
        self.stats.bytes_sent += fragment.num_bytes + message.nbytes
        if self._recorder is not None:
            facts = self._describe(fragment, own, is_first=number == index)
            if offer is not None and offer.rules:
                facts["rules"] = [list(rule) for rule in offer.rules]
            self._record("post", round=number, **facts)

    def _weight_of_change(self) -> float:
        """Returns w_i at equal steps. A worker without a share of the batches has no change, so any weight will do."""
        sizes = self._batch_sizes
        return (fmean(sizes) if len(set(sizes)) > 1 else self.relative_batch_size) or 1.0

    @torch.no_grad()
    def _take_outer_step(self) -> ControlCounters:
        """Applies the oldest round, which is done, to y and u, and returns its summed counters."""
        self._in_flight[0].handle.wait()
        sent, counters = self._sent[0]
        totals = ControlCounters.sum_from(counters.wait(), self.communicator.size)
        if self._pace is None:
            have_moved = self._have_moved(self._round % self._num_fragments, totals.samples)
            gain = Gain(float(have_moved), self.settings.local_steps)
        else:
            gain = self._pace.receive()
        self._rule.apply(sent, gain)
        return totals

    def _receive_mean(self, *, follows: bool = True) -> bool:
        with self._timed("communication_seconds"):
            totals = self._applied or self._take_outer_step()
            self._applied = None
            oldest = self._in_flight.popleft()
            _ = self._sent.popleft()
            self._apply_counters(totals, oldest.own_samples, oldest.learning_rate, self._round)
            if self._pace is not None and not totals.finishing:
                share = self._pace.share_after(oldest.own_samples, totals.samples)
                self.progress.share = share or self.progress.share
            if follows:
                self._rule.follow()
        self._end_round()
        return totals.finishing == self.communicator.size

    def _describe(self, fragment: Fragment, own: ControlCounters, *, is_first: bool) -> dict[str, Any]:
        """Returns the entries of a "post" event. Only a trace needs them, so it may wait for a GPU."""
        self._rule.staging.wait()
        is_compressed = self._keeps_residual
        unchanged = [i for i, is_unchanged in fragment.unchanged.items() if is_unchanged]
        facts: dict[str, Any] = {"first": fragment.elements.start, "end": fragment.elements.stop}
        facts |= {"learning_rate": own.learning_rate, "rounded": is_compressed}
        facts |= {"unchanged": unchanged} if unchanged else {}
        if is_first and is_compressed:
            facts["parameters"] = [[index, *view.shape] for index, view in fragment.layout.items()]
            facts |= {"decaying": fragment.decaying, "keeps_zeros": True}
        return facts | (fragment.outer_step.describe(self.relative_batch_size) if is_first else {})

    # -- each worker at its own pace -------------------------------------------------------------------------------

    def deal_batches_to(self, claimant: Claimant) -> None:
        if self._pace is not None:
            self._pace.claimant = claimant

    def _wait_for_mean(self) -> None:
        with nullcontext() if self._pace is None else self._pace.waiting():
            super()._wait_for_mean()

    def _runs_ahead(self) -> bool:
        assert self._pace is not None
        handle = self._in_flight[0].handle

        def wait(seconds: float) -> None:
            with self._timed("blocked_seconds"):
                self._run(until(handle.done, seconds))

        self._rule.catch_up(lambda seconds: self.communicator.wait_until(handle.done, seconds))
        return self._pace.runs_ahead_of(handle, wait)

    # A slow rank needs more rounds for the same number of steps. If a fast one waits for it in a script's barrier, both
    # would hang. The fast one then takes part in further rounds without an offer, and follows them after its next step.

    @property
    def awaited(self) -> int | None:
        """The number of rounds started, if that may differ between ranks at the same step."""
        return self._round + len(self._in_flight) if self.has_own_pace else None

    @property
    def _is_full(self) -> bool:
        return len(self._in_flight) >= min(self.settings.max_in_flight, self._num_fragments)

    def can_assist(self, awaited: int) -> bool:
        return self._round + len(self._in_flight) < awaited and (
            not self._is_full or self._in_flight[0].handle.done()
        )

    def assist(self) -> None:
        if self._is_full:
            self._wait_for_mean()
            self._receive_mean(follows=False)
        self._num_local_steps = max(self._num_local_steps, self._start_of_round(len(self._in_flight)))
        self._send(offers=False)

    # -- finishing -------------------------------------------------------------------------------------------------

    def _finish_blocks(self) -> Waits[None]:
        self._rule.follow()
        yield from super()._finish_blocks()
        if self._pace is not None:
            self._pace.pause()
        self._batch_sizes.clear()
        self._rule.adopt()  # Staleness leaves rounding errors.

    def _has_sent_all_steps(self) -> bool:
        if self._pace is not None:
            return not self._pace.has_unsent_steps
        return set(self._samples_before) == {self.progress.agreed_samples}

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        flat = self.parameters
        weights = self._rule.settled().weights
        are_equal = agree_on_weights(self, None if self._is_warming_up else weights, self._name("replicas"))
        own = None if is_at(flat, weights) else flat.host_copies()
        for index, fragment in enumerate(() if are_equal else self._rule.fragments):
            flat.copy_to(part := weights.new_empty(fragment.length), fragment.elements.start)
            self.communicator.average(part, self._name(f"consensus.weights.{index}"), out=part)
            flat.copy_from(part, fragment.elements.start)
        try:
            yield
        finally:
            flat.copy_from(weights) if own is None else flat.restore(own)

    # -- state -----------------------------------------------------------------------------------------------------

    def _begin_blocks(self, agreed_samples: int) -> None:
        super()._begin_blocks(agreed_samples)
        self._rule.forget_rounds()
        self.parameters.copy_to(self._rule.settled().weights)

    def _state(self) -> dict[str, Any]:
        outer = self._rule.settled()
        return {
            "round": self._round,
            **self._rule.residuals(),
            **self._block_state(outer.weights, outer.momentum),
        }

    def _restore(self, state: dict[str, Any]) -> None:
        self._refuse_residuals_of_other_outer(state)
        if state.get("rests"):
            raise ValueError(
                "the state holds residuals that --low-memory would lose: resume without that option, or start a new run"
            )
        self._round = state["round"]
        self._is_drained = self.communicator.size > 1
        self._rule.load_residuals(state)
        outer = self._rule.settled()
        self._restore_blocks(state, outer.weights, outer.momentum)

    def common_state(self) -> dict[str, torch.Tensor]:
        return self._rule.common_state(self.settings.outer)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._begin_blocks(samples)
        self._rule.load_residuals({})
        self._rule.settled().momentum.zero_()

    def begin_from(self, state: dict[str, Any]) -> None:
        super().begin_from(state)
        self._restore_common(state, self._rule.settled().momentum)

    def discard_state(self) -> None:
        del self._rule
