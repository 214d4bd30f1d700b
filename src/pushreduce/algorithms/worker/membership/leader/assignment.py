"""The batches that the ledger assigns to one host, and the number that the host should keep in reserve."""

from __future__ import annotations

import math
from collections.abc import Collection

from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.worker.membership.channel import Channel
from pushreduce.algorithms.worker.membership.ledger import MAX_BATCHES_OF_HOST, Ledger


class HostBatches:
    """The batches of the host with this `name`, as of the last poll. `LiveHost` distributes them among its ranks."""

    def __init__(self, channel: Channel, name: str, settings: LocalSGDSettings) -> None:
        self._channel = channel
        self._name = name
        self._settings = settings
        self.num_wanted = 0
        """The number of batches that the ranks want beyond `batches`."""
        self.has_ended = False
        """Whether all ranks have trained on their last batches of the run."""
        self._counted_ledger: Ledger | None = None
        self._num_unused = 0
        self.restart()

    def restart(self) -> None:
        """Drops all batches, and enters the channel's generation."""
        self.generation = self._channel.generation
        self.batches: frozenset[int] = frozenset()
        """The assigned batches, including those of uncommitted steps."""
        self.first_unassigned = 0
        self.is_final = False
        """Whether no further batch of the run can be assigned to this host, because no other host has one left."""

    @property
    def is_stale(self) -> bool:
        """Whether the background thread has begun a generation that training has yet to enter."""
        return self.generation != self._channel.generation

    def update(self, end_of_run: int) -> None:
        """Reads the ledger. The caller holds the channel's lock."""
        ledger = self._channel.model.ledger
        released = self._channel.released
        self.batches = frozenset(ledger.assigned.get(self._name, ())) - released
        self.first_unassigned = ledger.next_batch
        self.is_final = ledger.next_batch >= end_of_run and not (
            released or ledger.others_hold_any(self._name, end_of_run)
        )

    def release(self, batches: Collection[int]) -> None:
        """Gives up batches, so that the next round assigns them to other hosts."""
        with self._channel.lock:
            if not self.is_stale:
                self._channel.released |= frozenset(batches)
                self.batches = self.batches.difference(batches)
                self.is_final = False

    @property
    def target_size(self) -> int:
        """The number of batches that the host wants to have after the next round."""
        return 0 if self.has_ended else min(len(self.batches) + self.num_wanted, MAX_BATCHES_OF_HOST)

    @property
    def reserve_steps(self) -> float:
        """The number of steps for which this host should have batches."""
        channel = self._channel
        needed, spare = channel.reserve_seconds
        if seconds := channel.own.step_seconds:
            return 1 + min((needed + spare) / seconds, 4 * self.max_staleness)
        # A new host must neither run out if it is fast, nor hold up the end of the run if it is slow.
        known = [state.step_seconds for state in channel.headers.values() if state.step_seconds] or [math.inf]
        return 3 + max(needed / min(known), (needed + spare) / max(known))

    @property
    def reassignment_steps(self) -> float:
        """The time until a released batch is assigned to another host, in steps of this one."""
        return self._steps_in(self._channel.reserve_seconds.needed)

    @property
    def max_staleness(self) -> float:
        """The number of steps that this host may take after an offer. Under `streaming`, it covers the reserve."""
        if not self._settings.measure_link:
            return self._settings.max_staleness
        spare_steps = self._steps_in(self._channel.reserve_seconds.spare)
        return max(self._settings.max_staleness, spare_steps) + self.reassignment_steps

    def _steps_in(self, seconds: float) -> float:
        return seconds / (self._channel.own.step_seconds or math.inf)

    def fair_share(self, end_of_run: int) -> float:
        """Returns how many of the run's unused batches fall to this host, by the members' speeds."""
        channel = self._channel
        ledger = channel.model.ledger
        headers = {**channel.headers, self._name: channel.own}.values()
        if len(headers) == 1:
            return math.inf
        if self._counted_ledger is not ledger:
            num_used = sum(header.num_uncommitted_batches for header in channel.headers.values())
            self._num_unused = max(ledger.num_uncommitted(end_of_run) - num_used, 1)
            self._counted_ledger = ledger
        slowest = min(
            (header.samples_per_second for header in headers if header.samples_per_second), default=1.0
        )
        total = sum(header.samples_per_second or slowest for header in headers if header.is_training)
        return self._num_unused * (channel.own.samples_per_second or slowest) / (total or slowest)
