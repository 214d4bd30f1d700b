"""Times the first rounds of a membership, from which `streaming` chooses the number of bits (`--measure-link`)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import fmean, median_low

from pushreduce.algorithms.auto.joining_choice import choose_bits, with_bits, with_outer
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD
from pushreduce.algorithms.worker.membership.ledger import Bits, Header

_NUM_TIMED_ROUNDS = 5
_MIN_STEPS = 3
"""The number of steps after which a host's step time is no longer that of its warm-up."""
_TRIPS_OF_MESSAGE = 2
"""The number of times that a message crosses the link."""
_TRIPS_OF_ROUND = 4
"""The number of times that a whole round crosses the link."""


class LinkTimer:
    """One host's timer of the link. All hosts send in the format that the first header of a round names."""

    def __init__(
        self, rule: StreamingLocalSGD, settings: LocalSGDSettings, announce: Callable[[str], object]
    ) -> None:
        self._rule = rule
        self.settings = settings
        self._announce = announce
        self._in_use = settings
        self.bits: Bits = 0
        self._wanted_bits: Bits = 0
        self._num_steps = 0.0
        self.begin_membership()

    def begin_membership(self) -> None:
        self._times: list[tuple[float, float, int]] = []
        self._has_chosen = not self.settings.measure_link

    def add(
        self, headers: Sequence[Header], message_seconds: float, barrier_seconds: float, num_bytes: int
    ) -> None:
        """Notes how long this host has waited for the others in a round. A joiner's pieces would slow it down."""
        if len(self._times) < _NUM_TIMED_ROUNDS and not any(header.joining for header in headers):
            self._times.append((message_seconds, barrier_seconds, num_bytes))

    def fill_in(self, header: Header) -> Header:
        """Returns this host's header with its times and the number of bits that it wants."""
        header = header._replace(bits=self._wanted_bits)
        self._num_steps += header.num_steps / len(self._rule.fragments)  # Each fragment reports every step.
        if self._has_chosen or len(self._times) < _NUM_TIMED_ROUNDS or self._num_steps < _MIN_STEPS:
            return header
        messages, barriers, sizes = zip(*self._times, strict=True)
        # Jitter only adds time, and must not be taken for a lack of bandwidth.
        return header._replace(link_times=(min(messages), median_low(barriers), max(sizes)))

    def follow_outer_step(self, *, is_scaled: bool) -> None:
        """Takes over the job's outer step, if `streaming` has given this host the other one."""
        if (settings := with_outer(self.settings, is_scaled=is_scaled)) != self.settings:
            self.settings = settings
            self.use(self.bits)
            self._announce(f"the job has begun with `--outer {settings.outer}`, so this host uses that too")

    def use(self, bits: Bits) -> None:
        before = self._in_use
        self._in_use = with_bits(self.settings, bits) if bits else self.settings
        self.bits = bits
        if self._in_use != before:
            self._rule.change_format(self._in_use)

    def begin_round(self, headers: Sequence[Header], *, compresses_alone: bool) -> None:
        """Switches to the format of the round that begins with these headers, and chooses once all have their times."""
        # If a host alone compresses nothing, the outer step must not make up for 2 bits.
        bits = headers[0].bits if len(headers) > 1 or compresses_alone else 0
        self.use(bits)
        self._wanted_bits = bits
        if len(headers) == 1 or not all(header.link_times and header.step_seconds for header in headers):
            return
        messages, barriers, sizes = zip(*(header.link_times or () for header in headers), strict=True)
        # The host with the slowest arithmetic waits only for the link. The hosts reach a barrier at different times,
        # so only their mean is the time of one trip.
        trip_seconds = fmean(barriers)
        self._wanted_bits, reason = choose_bits(
            self.settings,
            self._rule.fragments[0].length,
            _TRIPS_OF_ROUND * trip_seconds,
            max(min(messages) - _TRIPS_OF_MESSAGE * trip_seconds, 0.0) / max(sizes),
            [header.step_seconds for header in headers],
        )
        self._has_chosen = True
        if self._wanted_bits != bits:
            self._announce(reason)
