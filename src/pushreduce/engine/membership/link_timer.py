"""Times the first rounds of a membership, from which `auto` chooses the number of bits (`--measure-link`)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import fmean, median_low

from pushreduce.algorithms.auto.joining_choice import choose_bits, with_bits
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.streaming.algorithm import StreamingLocalSGD
from pushreduce.engine.membership.ledger import Bits, Row

_NUM_TIMED_ROUNDS = 5
_MIN_STEPS = 3
"""The step time of a host with fewer steps may be that of its warm-up."""
_TRIPS_OF_MESSAGE, _TRIPS_OF_ROUND = 2, 4
"""How often a message, and a whole round, has to cross the link."""


class LinkTimer:
    """One host's side. All hosts follow the first row of a round, so they always send in the same format."""

    def __init__(
        self, rule: StreamingLocalSGD, settings: LocalSGDSettings, announce: Callable[[str], object]
    ) -> None:
        self._rule, self._settings, self._announce = rule, settings, announce
        self._in_use = settings
        self.bits: Bits = 0
        self._wanted_bits: Bits = 0
        self._num_steps = 0.0
        self.begin_membership()

    def begin_membership(self) -> None:
        self._times: list[tuple[float, float, int]] = []
        self._has_chosen = not self._settings.measure_link

    def add(
        self, rows: Sequence[Row], message_seconds: float, barrier_seconds: float, num_bytes: int
    ) -> None:
        """Notes how long this host has waited for the others in a round. A joiner's pieces would slow it down."""
        if len(self._times) < _NUM_TIMED_ROUNDS and not any(row.joining for row in rows):
            self._times.append((message_seconds, barrier_seconds, num_bytes))

    def completed(self, row: Row) -> Row:
        """Returns this host's row with its times and the number of bits that it wants."""
        row = row._replace(bits=self._wanted_bits)
        self._num_steps += row.num_steps / len(self._rule.fragments)  # Each fragment reports every step.
        if self._has_chosen or len(self._times) < _NUM_TIMED_ROUNDS or self._num_steps < _MIN_STEPS:
            return row
        messages, barriers, sizes = zip(*self._times, strict=True)
        # Jitter only adds time, and must not be taken for a lack of bandwidth.
        return row._replace(link_times=(min(messages), median_low(barriers), max(sizes)))

    def use(self, bits: Bits) -> None:
        before, self._in_use = self._in_use, with_bits(self._settings, bits) if bits else self._settings
        self.bits = bits
        if self._in_use != before:
            self._rule.change_format(self._in_use)

    def follow(self, rows: Sequence[Row], *, rounds_alone: bool) -> None:
        """Switches to the format of the round that begins with these rows, and chooses once all have their times."""
        # If a host alone rounds nothing, the outer step must not make up for 2 bits.
        self.use(bits := rows[0].bits if len(rows) > 1 or rounds_alone else 0)
        self._wanted_bits = bits
        if len(rows) == 1 or not all(row.link_times and row.step_seconds for row in rows):
            return
        messages, barriers, sizes = zip(*(row.link_times or () for row in rows), strict=True)
        # The host with the slowest arithmetic waits only for the link. The hosts reach a barrier at different times,
        # so only their mean is the time of one trip.
        trip_seconds = fmean(barriers)
        self._wanted_bits, reason = choose_bits(
            self._settings,
            self._rule.fragments[0].length,
            _TRIPS_OF_ROUND * trip_seconds,
            max(min(messages) - _TRIPS_OF_MESSAGE * trip_seconds, 0.0) / max(sizes),
            [row.step_seconds for row in rows],
        )
        self._has_chosen = True
        if self._wanted_bits != bits:
            self._announce(reason)
