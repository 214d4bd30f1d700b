"""Pools the steps of all ranks into the job's figures, without making any rank wait.

The global sample count is cut into windows. Each rank adds up its own steps in each window, and reports the sums.
Rank 0 records a window once every rank has gone past it. A drain ends all windows, and counts as blocked time.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

if TYPE_CHECKING:  # Reading a run's records should not import torch.
    from pushreduce.research.training.reporting.pending_losses import StepFacts

PHASES = ("loading", "compute", "local_update", "communication", "blocked")
"""The timed phases of an iteration. The remaining time is the loop's own overhead for recording metrics."""
_PHASE_SECONDS = tuple(f"{phase}_seconds" for phase in PHASES)
_MEANS = ("num_steps", "seconds", *_PHASE_SECONDS, "bytes_on_wire")
"""The fields of a pooled record that are means over the ranks."""
_MIN_WINDOWS = 200
_MAX_BATCHES_PER_WINDOW = 20

Window = tuple[int, int]
"""The number of calls of `end_all` before a window, and its index in the global sample count."""


class Sums(NamedTuple):
    """A rank's report of the windows that it has left."""

    by_window: list[tuple[Window, dict[str, float]]]
    present: Window
    """The first window to which the rank may still add."""


class OwnWindows:
    """Adds up one rank's steps.

    Args:
        num_samples: the global sample count at which the run ends.
        wall_seconds: the training time before this process's first step.
    """

    def __init__(self, num_samples: int, global_batch_size: int, wall_seconds: float) -> None:
        num_batches = min(num_samples // (_MIN_WINDOWS * global_batch_size), _MAX_BATCHES_PER_WINDOW)
        self._length = max(num_batches, 1) * global_batch_size
        self._wall_seconds = wall_seconds
        self._present: Window = (0, 0)
        self._sums: defaultdict[Window, Counter[str]] = defaultdict(Counter)

    def add_step(self, loss: float, facts: StepFacts) -> None:
        """Counts a step, whose loss is the mean over its samples."""
        num_completions, index = self._present
        # An asynchronous worker may correct its estimate of the count downwards.
        self._present = num_completions, max(index, facts["samples"] // self._length)
        values = cast("dict[str, Any]", facts)
        self._add(
            facts["wall_seconds"],
            num_steps=1,
            loss_sum=loss * facts["num_samples"],
            **{
                name: values[name]
                for name in ("num_samples", "learning_rate", "bytes_on_wire", *_PHASE_SECONDS)
            },
        )

    def add_drain(self, wall_seconds: float, num_bytes: int) -> None:
        """Counts the wait for the other ranks and for the messages in flight, which has ended at this time."""
        self._add(wall_seconds, blocked_seconds=wall_seconds - self._wall_seconds, bytes_on_wire=num_bytes)

    def _add(self, wall_seconds: float, **values: Any) -> None:
        self._sums[self._present].update(values | {"seconds": wall_seconds - self._wall_seconds})
        self._wall_seconds = wall_seconds

    def take_sums(self) -> Sums:
        """Returns the windows that this rank has left since the last call."""
        left = [window for window in self._sums if window < self._present]
        return Sums([(window, dict(self._sums.pop(window))) for window in left], self._present)

    def end_all(self) -> Sums:
        """Works like `take_sums`, but also leaves the present window. All ranks call it equally often."""
        self._present = self._present[0] + 1, 0
        return self.take_sums()


class Pool:
    """Combines the ranks' sums on rank 0.

    Args:
        samples, wall_seconds: the position at which this process has begun to train.
    """

    def __init__(self, num_ranks: int, samples: int, wall_seconds: float) -> None:
        self._present: list[Window] = [(0, 0)] * num_ranks
        self._sums: defaultdict[Window, Counter[str]] = defaultdict(Counter)
        self._samples = samples
        self._wall_seconds = wall_seconds

    @property
    def first_open(self) -> Window:
        """The first window to which a rank may still add."""
        return min(self._present)

    def add(self, rank: int, sums: Sums) -> None:
        for window, values in sums.by_window:
            self._sums[window].update(values)
        self._present[rank] = sums.present

    def take_complete(self) -> Iterator[dict[str, Any]]:
        """Yields the fields of a pooled record for each window that all ranks have left."""
        first_open = self.first_open
        for window in sorted(window for window in self._sums if window < first_open):
            sums = self._sums.pop(window)
            means = {name: sums[name] / len(self._present) for name in _MEANS}
            self._samples += sums["num_samples"]
            self._wall_seconds += means["seconds"]
            yield {
                "samples": self._samples,
                "wall_seconds": self._wall_seconds,
                "num_samples": sums["num_samples"],
                "loss": sums["loss_sum"] / sums["num_samples"] if sums["num_samples"] else None,
                "learning_rate": sums["learning_rate"] / sums["num_steps"] if sums["num_steps"] else None,
                **means,
            }


def merged(records: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Returns one pooled record that covers several consecutive ones."""
    with_loss = [record for record in records if record["loss"] is not None]
    num_samples = sum(record["num_samples"] for record in with_loss)
    loss_sum = sum(record["loss"] * record["num_samples"] for record in with_loss)
    return {
        **records[-1],
        **{name: sum(record[name] for record in records) for name in ("num_samples", *_MEANS)},
        "loss": loss_sum / num_samples if num_samples else None,
    }


def pooled_records(records: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Returns the pooled records among rank 0's. Its own steps stand in where an earlier release has pooled none."""
    of_steps: list[dict[str, Any]] = []
    pooled: list[dict[str, Any]] = []
    last: dict[str, Any] = {}
    for record in records:
        if record["kind"] == "pooled":
            pooled.append(record)
        elif record["kind"] == last.get("kind") == "step" and not (pooled or record.get("follows_gap")):
            differences = {
                "num_samples": max(record["samples"] - last["samples"], 0),
                "seconds": record["wall_seconds"] - last["wall_seconds"],
            }
            of_steps.append({"num_steps": 1, "bytes_on_wire": 0} | record | differences)
        last = record
    if pooled:
        begin = pooled[0]["wall_seconds"] - pooled[0]["seconds"]
        of_steps = [record for record in of_steps if record["wall_seconds"] < begin]
    return of_steps + pooled
