"""What ranks tell each other beside their pushes: samples, who finishes, who wants to stop, and the rounds begun.

By small all-reduces, one after another. A rank begins the next when it has something to say: without that rule ranks
that wait for messages would do nothing else, thousands of times a second.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch

from pushreduce.algorithms.base.progress import Progress
from pushreduce.algorithms.base.waiting import Questions, Wait, Waits
from pushreduce.algorithms.components.learning_rate_check import LearningRateCheck
from pushreduce.communication.interface.communicator import Communicator, Handle

_SAMPLES, _FINISHING, _STOP_WANTED, _RATE, _ROUNDS_BEGUN = range(5)


class RoundCounters:
    """One rank's view of all. Every rank posts the k-th tally, and all read the same sums from it.

    Args:
        communicator: this rank's.
        progress: of the algorithm; kept up to date here.
        name: of the averages.
    """

    def __init__(self, communicator: Communicator, progress: Progress, name: str) -> None:
        self._communicator, self._progress, self._name = communicator, progress, name
        self._handle: Handle | None = None
        self._own_samples_sent, self._finishing_sent = 0, False
        self._rate_sent, self._learning_rate_check = 0.0, LearningRateCheck(communicator.rank)
        self._said: tuple[int, bool] | None = None
        self.learning_rate = 0.0
        """Of this rank's last step."""
        self.num_steps = 0
        """That this rank has taken; unlike rounds they never begin anew."""
        self.rounds_begun = 0
        """Rounds that this rank has begun with a gradient, all those before included."""
        self.max_rounds_begun = 0
        """The largest of any rank, as far as is known."""
        self.min_rounds_begun = 0
        """The smallest of any rank, as far as is known."""
        self.finishing = False
        self.stop_wanted = False
        self.some_train = False
        """This rank was finishing when it posted the last tally, and not all others were."""
        self.all_finishing = False
        """All ranks were finishing when they posted the last tally: `max_rounds_begun` is final."""

    def begin_step(self, rounds_begun: int, num_samples: int) -> None:
        """Notes the start of a step with a gradient. `rounds_begun` includes this step."""
        self.rounds_begun = rounds_begun
        self._progress.own_samples += num_samples

    def end_step(self, num_steps: int, stop_wanted: bool, learning_rate: float) -> None:
        """Notes the end of a step, and reports it to the other ranks as soon as possible."""
        self.num_steps, self.stop_wanted, self.learning_rate = num_steps, stop_wanted, learning_rate
        self.advance()

    def has_news(self) -> bool:
        """Whether `advance` would do anything."""
        return self._has_to_post() if self._handle is None else self._handle.done()

    def _has_to_post(self, *, asks: bool = False) -> bool:
        """Who finishes always has: it depends on what others say next.

        Who is silent has told its last round in a tally that all can read. So those who finish take that round, too,
        and the rank that is furthest behind can go on, and has something to say.
        """
        has_something_to_say = self.finishing or self._said != (self.rounds_begun, self.stop_wanted)
        return (has_something_to_say or asks) and not self.all_finishing

    def advance(self, *, asks: bool = False) -> None:
        """Reads the tally that has come back, if one has, and takes part in the next.

        Args:
            asks: take part also with nothing new to say, as what is waited for may come true by a further tally only.
        """
        if self._handle is not None and self._handle.done():
            self._read(self._handle.wait().tolist())
            self._handle = None
        if self._handle is None and self._has_to_post(asks=asks):
            self._post()

    def wait(
        self, condition: Callable[[], bool], *, timeout_seconds: float = math.inf, asks: bool = True
    ) -> Waits[bool]:
        """Waits until `condition()`, taking part in tallies meanwhile. Returns whether it is true; else time is up.

        Args:
            asks: see `advance`; now and then (`Questions`).
        """
        clock = self._communicator.clock
        begin = clock.now()
        deadline, questions = begin + timeout_seconds, Questions(begin if asks else math.inf)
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

    def end_finish(self) -> None:
        """All ranks are where all are: tallies go on with the next `advance`."""
        assert self.all_finishing
        assert self._handle is None
        self.finishing = self._finishing_sent = self.some_train = self.all_finishing = False
        self.min_rounds_begun = 0  # until it is known what ranks begin now
        self._said = None  # the same number of rounds is news, then

    @property
    def in_flight(self) -> bool:
        return self._handle is not None

    def _post(self) -> None:
        own = torch.zeros(_ROUNDS_BEGUN + self._communicator.size, dtype=torch.float64)
        own[_SAMPLES] = self._own_samples_sent = self._progress.own_samples
        self._finishing_sent, self._said = self.finishing, (self.rounds_begun, self.stop_wanted)
        own[_FINISHING], own[_STOP_WANTED] = self.finishing, self.stop_wanted
        own[_RATE] = self._rate_sent = 0.0 if self.finishing else self.learning_rate
        own[_ROUNDS_BEGUN + self._communicator.rank] = self.rounds_begun  # a maximum, from a mean
        self._handle = self._communicator.average_async(own, self._name)

    def _read(self, means: list[float]) -> None:
        sums = [round(mean * self._communicator.size) for mean in means]
        self._progress.agreed_samples += sums[_SAMPLES]
        self._progress.own_samples -= self._own_samples_sent
        self._progress.stop_requested = self._progress.stop_requested or sums[_STOP_WANTED] > 0
        num_training = self._communicator.size - sums[_FINISHING]
        if self._rate_sent > 0.0:
            mean_rate = means[_RATE] * self._communicator.size / num_training
            self._learning_rate_check.look(self._rate_sent, mean_rate, self.num_steps)
        self.max_rounds_begun = max(self.max_rounds_begun, *sums[_ROUNDS_BEGUN:])
        self.min_rounds_begun = min(sums[_ROUNDS_BEGUN:])
        self.some_train = self._finishing_sent and num_training > 0
        self.all_finishing = sums[_FINISHING] == self._communicator.size
