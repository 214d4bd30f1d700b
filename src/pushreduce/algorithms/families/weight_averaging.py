"""Algorithms that average all weights, one all-reduce of all ranks after another, whether a step waits for it or not.

Owns the messages: the weights, whole or a fragment in each, and behind them what ranks tell each other (`ControlCounters`), so
that all know how far they are, end together, stop together and notice unequal learning rates. A page owns when an
average begins, when it is taken, and what it does to the weights.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.control_counters import ControlCounters, check_num_ranks
from pushreduce.algorithms.components.learning_rate_check import LearningRateCheck
from pushreduce.communication.interface.communicator import Communicator, Handle
from pushreduce.compression.half_precision import RoundedWeights

if TYPE_CHECKING:
    from typing_extensions import Unpack


class Fragment:
    """A part of the weights that travels by itself: elements `first` to `first + num_elements` of all."""

    def __init__(self, first: int, message: torch.Tensor, result: torch.Tensor) -> None:
        self.first, self.num_elements = first, message.numel() - ControlCounters.LENGTH
        self.rounded: RoundedWeights | None = None
        self.message, self.result = message, result
        """What is sent, and its mean: the elements, then a tally; perhaps the same memory."""

    @property
    def sent(self) -> torch.Tensor:
        """[num_elements]; the mean where both are in the same memory."""
        return self.message[: self.num_elements]

    @property
    def mean(self) -> torch.Tensor:
        """[num_elements]"""
        return self.result[: self.num_elements]


@dataclass(frozen=True)
class _InFlight:
    handle: Handle
    own_samples: int
    """That the message tells."""
    learning_rate: float
    """Likewise; 0: in `finish()`."""


class WeightAveraging(Algorithm):
    """Round t averages fragment t mod `num_fragments`, from `_send` to `_synchronise`; several may be under way.

    Memory beside the model: two payloads, or one; four with `wire_dtype`. In its trace `_send` is

        {"event": "post", "round": t, "first": a, "end": b, "learning_rate": eta, "rounded": r}    eta 0 in `finish()`

    with the elements a to b - 1 of all weights, and `_synchronise` {"event": "apply", "round": t}.

    Args: those of `Algorithm`, and
        num_fragments: see `FlatParameters.fragment_ends`.
        rounds_per_step: of this rank, at most; by it a learning rate is another than the others' for too many steps.
        keeps_sent: what was sent is there when the mean is; else one takes the other's place.
        wire_dtype: "full", or how messages are rounded (`rounded_averages.py`); then what was sent is there, too. While
            ranks finish they are not, so that all end at the mean, nor are the first ones after it.
        alone_is_mean: `_apply_mean` changes nothing where one worker alone is its own mean. Then its weights are not
            copied, and it is not called.

    Raises:
        ValueError: more ranks than a `ControlCounters` counts, or fewer weights than fragments.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        *,
        num_fragments: int = 1,
        rounds_per_step: float = 1.0,
        keeps_sent: bool = True,
        wire_dtype: str = "full",
        alone_is_mean: bool = True,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        check_num_ranks(type(self).__name__, communicator.size)
        self._is_own_mean = communicator.size == 1 and alone_is_mean  # then only tallies are sent
        self._rounds = wire_dtype != "full" and communicator.size > 1
        self._keeps_sent = keeps_sent or self._rounds
        ends = self.parameters.fragment_ends(num_fragments)
        num_extra = num_fragments * ControlCounters.LENGTH
        lengths = [end - first + ControlCounters.LENGTH for first, end in pairwise(ends)]
        messages = self.parameters.new_payload(num_extra).split(lengths)
        results = self.parameters.new_payload(num_extra).split(lengths) if self._keeps_sent else messages
        self._fragments = [Fragment(*each) for each in zip(ends, messages, results, strict=False)]
        if self._rounds:
            common = self.parameters.new_payload().split([each.num_elements for each in self._fragments])
            for fragment, its_common in zip(self._fragments, common, strict=True):
                fragment.rounded = RoundedWeights(communicator, wire_dtype, its_common)
        self._in_flight: deque[_InFlight] = deque()
        self._round = 0  # the first that has not been applied
        self._mean_learning_rate = 0.0  # of all that take steps, as last told
        self._learning_rate_check = LearningRateCheck(communicator.rank, rounds_per_step=rounds_per_step)

    @abstractmethod
    def _after_local_step(self) -> None:
        """After a local step, or one left out: `_synchronise` for each mean that is due, `_send` for the next."""

    def _count_step(self, num_samples: int) -> None:
        """Records a local step in the trace and in `progress`."""
        self._record("step", step=self._num_steps, num_samples=num_samples, learning_rate=self._learning_rate)
        self._num_steps += 1
        self.progress.own_samples += num_samples

    def _skip_step(self) -> None:
        """Counts as a step: the others' averages need this rank's part."""
        self._after_local_step()

    @abstractmethod
    def _apply_mean(self, fragment: Fragment) -> None:
        """The mean of what all ranks have sent comes to the weights, which may have gone on since.

        `progress` and `_mean_learning_rate` are as they were told with it. The fragment's memory may be overwritten.
        """

    def _take_snapshot(self, fragment: Fragment) -> None:
        """s <- x: this worker's weights as they are sent."""
        self.parameters.copy_to(fragment.sent, fragment.first)

    def _send(self, *, finishing: bool = False) -> None:
        """The next fragment goes to its all-reduce, and with it what this rank has done since the last one."""
        number = self._round + len(self._in_flight)
        index = number % len(self._fragments)
        fragment = self._fragments[index]
        assert len(self._in_flight) < len(self._fragments), "the fragment is still under way"
        with self._timed("communication_seconds"):
            first = fragment.num_elements if self._is_own_mean else 0
            if not self._is_own_mean:
                self._take_snapshot(fragment)
            rate = 0.0 if finishing else self._learning_rate
            samples = self.progress.own_samples - sum(each.own_samples for each in self._in_flight)
            counters = ControlCounters(samples, int(finishing), int(self._stop_wanted), rate)
            counters.write_to(fragment.message[fragment.num_elements :])
            message, result = fragment.message[first:], fragment.result[first:]
            sender = fragment.rounded or self.communicator
            num_bytes = fragment.rounded.num_bytes(message) if fragment.rounded else message.nbytes
            handle = sender.average_async(message, self._name(f"weights.{index}"), out=result)
        self._in_flight.append(_InFlight(handle, samples, rate))
        end = fragment.first + fragment.num_elements
        rounded = fragment.rounded is not None and not fragment.rounded.in_full
        self._record("post", round=number, first=fragment.first, end=end, learning_rate=rate, rounded=rounded)
        self.stats.messages += 1
        self.stats.bytes_sent += num_bytes

    def _synchronise(self) -> bool:
        """Applies the oldest mean, waiting for it if need be. Returns whether all ranks have ended with it."""
        self._wait_for_mean()
        return self._receive_mean()

    def _wait_for_mean(self) -> None:
        """Blocks until the oldest all-reduce is done."""
        with self._timed("blocked_seconds"):
            self._wait(self._in_flight[0].handle)

    def _receive_mean(self) -> bool:
        """Reads the counters of the oldest all-reduce and calls `_apply_mean`. Returns as `_synchronise` does."""
        oldest, size = self._in_flight.popleft(), self.communicator.size
        fragment = self._fragments[self._round % len(self._fragments)]
        with self._timed("communication_seconds"), torch.no_grad():
            told = ControlCounters.sum_from(fragment.result[fragment.num_elements :], size)
            self._take_note(told, oldest.own_samples, oldest.learning_rate, self._round)
            if not self._is_own_mean:
                self._apply_mean(fragment)
        self._record("apply", round=self._round)
        self._round += 1
        was_in_full = True
        if fragment.rounded is not None:
            was_in_full, fragment.rounded.in_full = fragment.rounded.in_full, told.finishing > 0
        return was_in_full and told.finishing == size

    def _take_note(
        self, told: ControlCounters, own_samples: int, learning_rate: float, round_number: int
    ) -> None:
        """What all have told in a round.

        Args:
            own_samples, learning_rate: what this rank told in it.
        """
        self.progress.agreed_samples += told.samples
        self.progress.own_samples -= own_samples
        self.progress.stop_requested = self.progress.stop_requested or told.stop_wanted > 0
        if told.finishing < self.communicator.size:
            self._mean_learning_rate = told.learning_rate / (self.communicator.size - told.finishing)
        if learning_rate > 0.0:
            self._learning_rate_check.look(learning_rate, self._mean_learning_rate, round_number)

    def _finish(self) -> Waits[None]:
        """Rounds until all have finished before each of the last ones, in which all fragments were averaged.

        Those who still take steps need this rank's part in theirs.
        """
        num_all_finishing = 0
        while num_all_finishing < len(self._fragments):
            if not self._in_flight:
                self._send(finishing=True)
            with self._timed("blocked_seconds"):
                yield Wait(self._in_flight[0].handle.done)
            num_all_finishing = num_all_finishing + 1 if self._synchronise() else 0

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        assert not self._in_flight  # all payloads are free
        for index, fragment in enumerate(self._fragments):
            self.parameters.copy_to(fragment.sent, fragment.first)
            out = fragment.mean if fragment.result is not fragment.message else None
            name = self._name(f"consensus.weights.{index}")
            self.parameters.copy_from(self.communicator.average(fragment.sent, name, out=out), fragment.first)
        try:
            yield
        finally:
            for fragment in self._fragments:
                self.parameters.copy_from(fragment.sent, fragment.first)

    def _state(self) -> dict[str, Any]:
        return {"round": self._round}

    def _restore(self, state: dict[str, Any]) -> None:
        self._round = state["round"]
