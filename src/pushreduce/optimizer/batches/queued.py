"""The policy of unequal steps: the algorithm's rounds assign numbered units of data to each rank's queue.

The queue hands out units of data, usually whole batches. With `join`, hosts come and go,
and `worker.live` is set. They may then take several smaller units in a step, in proportion to their speeds, so that
their steps together have about the batch of one machine. The ranks of a host that shards one model
must draw together, which they do through `worker.sharded.lockstep`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from pushreduce.algorithms.base.shares import fewest_rows
from pushreduce.algorithms.worker.join_facts import Data
from pushreduce.algorithms.worker.sharding.lockstep import Activity
from pushreduce.algorithms.worker.worker import Worker
from pushreduce.communication.interface.errors import UsageError

if TYPE_CHECKING:
    from pushreduce.optimizer.guards.worker import GuardedWorker

_MAX_UNITS = 64
"""The largest number of units in a divided batch. It is small, because the hosts keep a record of every unit."""


def rows_per_unit(divided_size: int) -> int:
    """Returns the rows in a unit of a divided batch: 1 for a batch of up to 64 rows, and 4 for one of 256."""
    return math.ceil(divided_size / _MAX_UNITS)


def units_per_step(worker: Worker, divided_size: int | None) -> int:
    """Returns the units in this rank's next step: 1 for whole batches, or else a number that follows its host's speed.

    For example, a host with 2 ranks and a quarter of the speed computes 64 rows of a batch of 256. Each of its ranks
    takes 32 rows, which are 8 units of 4.

    Args:
        divided_size: The batch size that the hosts divide, or None if a unit is a whole batch.
    """
    if divided_size is None or worker.live is None:
        return 1
    algorithm = worker.algorithm
    ranks_on_host = algorithm.communicator.size  # With `join`, the communicator spans only this host.
    rows_if_alone = divided_size / ranks_on_host
    share_of_host = algorithm.progress.share or 1.0  # This is its expected fraction of the job's samples.
    rows = rows_if_alone * share_of_host
    # A model with BatchNorm needs a minimum of rows, however slow the host is.
    rows_if_equal = int(rows_if_alone / worker.live.num_hosts)
    min_rows = fewest_rows(algorithm.model, rows_if_equal)
    unit_rows = rows_per_unit(divided_size)
    return max(round(rows / unit_rows), math.ceil(min_rows / unit_rows))


class Assigned(NamedTuple):
    """The data of one micro-batch."""

    numbers: list[int]
    """The numbers of its units in this rank's queue."""
    rows: list[Any]
    """The indices of the samples that this rank computes."""
    num_repeated: int
    """How many ranks of a sharded host repeat another rank's row, because there are fewer rows than ranks."""


class QueuedBatches:
    """Turns the numbers in this rank's queue into micro-batches for a script.

    The units are numbered through all epochs. With 100 units in an epoch, number 230 of the run is unit 30 of epoch 2.
    The algorithm assigns a unit to this rank, which then takes it with `draw`, and finally calls `mark_used`.

    Args:
        rows_at: Takes an epoch and the index of one of its `units_per_epoch` units, and returns the unit's rows.
        divided_size: The batch size that the hosts divide, or None if a unit is a whole batch.
        first_epoch: The epoch at which this run begins or resumes.
    """

    def __init__(
        self,
        worker: GuardedWorker,
        rows_at: Callable[[int, int], list[Any]],
        units_per_epoch: int,
        divided_size: int | None,
        first_epoch: int,
    ) -> None:
        self._worker = worker
        self._rows_at = rows_at
        self._units_per_epoch = units_per_epoch
        self._divided_size = divided_size
        self._first_epoch = first_epoch
        # Hosts that join may have resumed from different epochs, so they count from the start of the run.
        self._offset = 0 if worker.live else first_epoch * units_per_epoch
        """The units of the run that come before the queue's number 0."""

    def describe_run(
        self, description: str, epochs: int, samples_per_epoch: int, checksums: Mapping[str, str]
    ) -> None:
        """Gives a host with `join` the range of units and the checksums of the data.

        It raises UsageError if the host has joined the others already, which it does at its first step.

        Args:
            description: A text that says what a unit's number stands for.
            checksums: Named checksums of the data. Like `description`, they must be the same on all hosts.
        """
        host = self._worker.live
        assert host is not None
        if host.has_joined:
            raise UsageError(
                "with join, the hosts must know their data first: set up the loader before the first step"
            )
        first_unit = self._first_epoch * self._units_per_epoch
        data = Data(
            description=description,
            end=epochs * self._units_per_epoch,
            # A state that does not record its used units resumes at the start of `first_epoch`.
            first_after=lambda _samples: first_unit,
            samples_before=self._first_epoch * samples_per_epoch,
            checksums=checksums,
        )
        host.share_out(data, job={})  # From here on, the algorithm's rounds assign the units.

    def draw(self, epoch: int, *, holds_units: bool = False) -> Assigned | None:
        """Returns this rank's next micro-batch, or None if it gets no further unit up to the end of `epoch`.

        While it waits for units, it may take part in rounds without a step.

        Args:
            holds_units: Whether the caller has units that it has yet to `mark_used`. A run cannot end until they are
                used, so this call must not wait for its end. It may then return None although a lost host's units will
                follow.
        """
        end = (epoch + 1) * self._units_per_epoch - self._offset
        queue = self._worker.batch_queue
        own_units: list[int] = []
        host_units: list[int] = []  # These are the same as `own_units` unless the host is sharded.
        if not self._has_unit(end, holds_units=holds_units):
            return None
        for index in range(units_per_step(self._worker, self._divided_size)):
            # The first unit has been checked above. For the later ones, this call itself holds unused units.
            if index and not self._has_unit(end, holds_units=True):
                break
            # On a sharded host, it may be only another rank that has a unit.
            drawn = [queue.draw()] if queue.has_batch(end) else []
            own_units += drawn
            host_units += self._on_all_shards(drawn)
        rows = [row for host_unit in host_units for row in self._rows_of(host_unit)]
        num_shards = self._worker.sharded.lockstep.size if self._worker.sharded else 0
        return Assigned(own_units, self._own_rows(rows), num_repeated=max(num_shards - len(rows), 0))

    def mark_used(self, assigned: Assigned) -> None:
        """Records that the coming step trains on a micro-batch, so that no other host gets it if this one is lost."""
        for number in assigned.numbers:
            self._worker.batch_queue.mark_used(number)

    def _has_unit(self, end: int, *, holds_units: bool) -> bool:
        """Returns whether this rank, or another one of its sharded host, can draw a unit with a number below `end`.

        It may wait for the algorithm's rounds. See `draw` for `holds_units`.
        """
        worker = self._worker
        if not (holds_units and worker.live):
            return worker.await_batch(before=end)
        # `await_batch(before=end)` could wait for the end of the run, which needs the held units to be used.
        # So wait only if some units below `end` have no rank yet. The queue's `end` is the first such unit.
        if worker.batch_queue.end < end:
            worker.await_batch()
        (has_unit,) = worker.on_any_shard(worker.batch_queue.has_batch(end))
        return has_unit

    def _on_all_shards(self, drawn: list[int]) -> list[int]:
        """Returns the units that all ranks of a sharded host have just drawn, given this rank's one or none."""
        if (sharded := self._worker.sharded) is None:
            return drawn
        own_number = max(drawn, default=-1)  # -1 stands for no unit.
        (numbers,) = sharded.lockstep.gather(Activity.DRAW, own_number)
        return [number for number in numbers if number >= 0]

    def _own_rows(self, rows: list[Any]) -> list[Any]:
        """Returns this rank's slice of a sharded host's rows, or all rows if the model is not sharded.

        The ranks of a sharded host divide their units' rows evenly, because at an epoch's end some have no unit.
        """
        if (sharded := self._worker.sharded) is None:
            return rows
        size = sharded.lockstep.size
        first = len(rows) * sharded.lockstep.rank // size
        end = max(len(rows) * (sharded.lockstep.rank + 1) // size, first + 1)  # Every rank needs a row.
        return rows[first:end]

    def _rows_of(self, number: int) -> list[Any]:
        """Returns the rows of a unit. It may be from an earlier epoch, if a lost host has left it."""
        epoch, index = divmod(self._offset + number, self._units_per_epoch)
        return list(self._rows_at(epoch, index))
