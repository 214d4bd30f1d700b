"""The control counters of gossip algorithms: samples, finishing ranks, stop requests and the rounds started.

Ranks exchange them in a sequence of small all-reduces. A rank starts the next one only when it has something to report.
Without that rule, ranks that wait for messages would run thousands of all-reduces per second.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Any

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.progress import Progress
from pushreduce.algorithms.base.waiting import PollSchedule, Wait, Waits
from pushreduce.algorithms.components.learning_rate_check import LearningRateCheck
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.handles import Handle

_SAMPLES, _FINISHING, _STOP_WANTED, _LEARNING_RATE, _ROUNDS_BEGUN = range(5)


class RoundCounters:
    """One rank's view of all ranks' counters. Every rank takes part in each all-reduce and reads the same sums from it.

    Args:
        communicator: this rank's communicator.
        progress: the algorithm's progress, which this class keeps up to date.
        name: the name of the all-reduces.
    """

    def __init__(self, communicator: Communicator, progress: Progress, name: str) -> None:
        self._communicator = communicator
        self._progress = progress
        self._name = name
        self._handle: Handle | None = None
        self._own_samples_sent = 0
        self._finishing_sent = False
        self._learning_rate_sent = 0.0
        self._learning_rate_check = LearningRateCheck(communicator.rank)
        self._last_report: tuple[int, bool] | None = None
        self.learning_rate = 0.0
        """The learning rate of this rank's last step."""
        self.num_steps = 0
        """The number of steps that this rank has taken. Unlike the number of rounds, it is never reset."""
        self.rounds_begun = 0
        """The number of rounds up to and including the last one that this rank started with a gradient."""
        self.max_rounds_begun = 0
        """The largest known `rounds_begun` of any rank."""
        self.min_rounds_begun = 0
        """The smallest known `rounds_begun` of any rank."""
        self._min_rounds_in_training = 0
        """The smallest known `rounds_begun` of the ranks that are not finishing."""
        self.finishing = False
        self.stop_wanted = False
        self.others_are_training = False
        """Whether this rank was finishing in the last all-reduce while another rank was still training."""
        self.all_finishing = False
        """Whether all ranks were finishing in the last all-reduce, which makes `max_rounds_begun` final."""

    def begin_step(self, rounds_begun: int, num_samples: int) -> None:
        """Notes the start of a step with a gradient. `rounds_begun` includes this step."""
        self.rounds_begun = rounds_begun
        self._progress.own_samples += num_samples

    def end_step(self, num_steps: int, stop_wanted: bool, learning_rate: float) -> None:
        """Notes the end of a step, and reports it to the other ranks as soon as possible."""
        self.num_steps = num_steps
        self.stop_wanted = stop_wanted
        self.learning_rate = learning_rate
        self.advance()

    def has_news(self) -> bool:
        """Returns whether `advance` would do anything."""
        return self._has_to_post() if self._handle is None else self._handle.done()

    def _has_to_post(self, *, asks: bool = False) -> bool:
        """Returns whether to start an all-reduce. A finishing rank always does, as it depends on the others' next
        reports.

        A silent rank has already reported its last round in an all-reduce that every rank can read. The finishing ranks
        thus take that round too, so the rank that is furthest behind can continue and then has something to report.
        """
        has_report = self.finishing or self._last_report != (self.rounds_begun, self.stop_wanted)
        return (has_report or asks) and not self.all_finishing

    def advance(self, *, asks: bool = False) -> None:
        """Reads the all-reduce in flight if it has completed, and starts the next one if there is something to report.

        Args:
            asks: whether to start one even without news, because the awaited condition may need a further all-reduce.
        """
        if self._handle is not None and self._handle.done():
            self._read(self._handle.wait().tolist())
            self._handle = None
        if self._handle is None and self._has_to_post(asks=asks):
            self._post()

    def wait(
        self, condition: Callable[[], bool], *, timeout_seconds: float = math.inf, asks: bool = True
    ) -> Waits[bool]:
        """Waits until `condition()` is true, and keeps exchanging counters meanwhile. Returns False on a timeout.

        Args:
            asks: whether to poll the other ranks from time to time. See `advance` and `PollSchedule`.
        """
        clock = self._communicator.clock
        begin = clock.now()
        deadline = begin + timeout_seconds
        questions = PollSchedule(begin if asks else math.inf)
        while True:
            now = clock.now()
            self.advance(asks=questions.is_due(now))
            asks_again = not self.in_flight and not self.all_finishing
            wakes_at = min(deadline, questions.next_seconds) if asks_again else deadline
            yield Wait(lambda: condition() or self.has_news(), max(0.0, wakes_at - now))
            if condition():
                return True
            if clock.now() >= deadline:
                return False

    def report_remaining_samples(self) -> Waits[None]:
        """Makes the progress exact, once all ranks are finishing. Here their last all-reduce has already done so."""
        yield from ()

    def end_finish(self) -> None:
        """Resets the flags once all ranks have reached the same round. The next `advance` resumes the all-reduces."""
        assert self.all_finishing
        assert self._handle is None
        self.finishing = self._finishing_sent = self.others_are_training = self.all_finishing = False
        self.min_rounds_begun = 0  # It stays 0 until the ranks report their next rounds.
        self._last_report = None  # Even an unchanged number of rounds must be reported again.

    @property
    def in_flight(self) -> bool:
        return self._handle is not None

    def _take_samples_to_report(self) -> int:
        return self._progress.own_samples

    def _post(self) -> None:
        own = torch.zeros(_ROUNDS_BEGUN + self._communicator.size, dtype=torch.float64, device="cpu")
        own[_SAMPLES] = self._own_samples_sent = self._take_samples_to_report()
        self._finishing_sent = self.finishing
        self._last_report = (self.rounds_begun, self.stop_wanted)
        own[_FINISHING] = self.finishing
        own[_STOP_WANTED] = self.stop_wanted
        own[_LEARNING_RATE] = self._learning_rate_sent = 0.0 if self.finishing else self.learning_rate
        # One slot per rank lets a mean yield the maximum. A finishing rank sends the complement, which is negative.
        own[_ROUNDS_BEGUN + self._communicator.rank] = (
            ~self.rounds_begun if self.finishing else self.rounds_begun
        )
        self._handle = self._communicator.average_async(own, self._name)

    def _read(self, means: list[float]) -> None:
        sums = [round(mean * self._communicator.size) for mean in means]
        self._progress.agreed_samples += sums[_SAMPLES]
        self._progress.own_samples -= self._own_samples_sent
        self._progress.stop_requested = self._progress.stop_requested or sums[_STOP_WANTED] > 0
        num_training = self._communicator.size - sums[_FINISHING]
        if self._learning_rate_sent > 0.0:
            mean_rate = means[_LEARNING_RATE] * self._communicator.size / num_training
            self._learning_rate_check.look(self._learning_rate_sent, mean_rate, self.num_steps)
        of_training = [count for count in sums[_ROUNDS_BEGUN:] if count >= 0]
        of_finishing = [~count for count in sums[_ROUNDS_BEGUN:] if count < 0]
        self.max_rounds_begun = max(self.max_rounds_begun, *of_training, *of_finishing)
        self.min_rounds_begun = min(of_training + of_finishing)
        self._min_rounds_in_training = min(of_training, default=0)
        self.others_are_training = self._finishing_sent and num_training > 0
        self.all_finishing = sums[_FINISHING] == self._communicator.size


class AlignedCounters(RoundCounters):
    """Counters that report only the samples of rounds that all training ranks are known to have begun.

    If the ranks' batches are equal, the progress then depends only on a rank's own round, and not on how far the others
    are ahead. The learning rates and the ends of epochs follow the progress, so a run repeats exactly.
    """

    def __init__(self, communicator: Communicator, progress: Progress, name: str) -> None:
        super().__init__(communicator, progress, name)
        self._unreported: deque[tuple[int, int]] = deque()
        """The `rounds_begun` and the samples of each step that has not been reported."""

    def begin_step(self, rounds_begun: int, num_samples: int) -> None:
        super().begin_step(rounds_begun, num_samples)
        self._unreported.append((rounds_begun, num_samples))

    def _take_samples_to_report(self) -> int:
        total = 0
        while self._unreported:
            rounds_begun, num_samples = self._unreported[0]
            if rounds_begun > self._min_rounds_in_training:
                break
            self._unreported.popleft()
            total += num_samples
        return total

    def report_remaining_samples(self) -> Waits[None]:
        """Makes the progress exact by one more all-reduce, once all ranks are finishing."""
        own = torch.tensor([self._progress.own_samples], dtype=torch.float64, device="cpu")
        handle = self._communicator.average_async(own, f"{self._name}.remaining")
        yield Wait(handle.done)
        self._progress.agreed_samples += round(handle.wait().item() * self._communicator.size)
        self._progress.own_samples = 0
        self._unreported.clear()


class LooselyCoupled(Algorithm):
    """An algorithm whose messages do not reach all ranks, so that it exchanges `RoundCounters` beside them."""

    def _set_up_worker(self, settings: Any, seed: int) -> None:
        self._counters = RoundCounters(self.communicator, self.progress, self._name("rounds.tally"))

    def _run_step(self, step: Waits[None], num_samples: int, *, rounds_begun: int) -> None:
        """Runs a step with a gradient and reports it. `rounds_begun` includes this step."""
        self._counters.begin_step(rounds_begun, num_samples)
        self._run(step)
        self._num_steps += 1
        self._counters.end_step(self._num_steps, self._stop_wanted, self._compared_learning_rate)

    def withdraw_stop(self) -> None:
        super().withdraw_stop()
        self._counters.stop_wanted = False

    def _has_news(self) -> bool:
        return self._counters.has_news()

    def _answer(self, *, asks: bool) -> None:
        self._counters.advance(asks=asks)
