"""Keeps the last complete step of a loop that iterates with `DividedStep.epochs`, so that it survives a lost host."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import nn

from pushreduce.communication.interface.agent_messages import HandsOverState, TimeLeft
from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.job import own_code
from pushreduce.gradients.epochs import Snapshot
from pushreduce.gradients.mean_gradient import MeanGradient
from pushreduce.gradients.named_algorithm import Synchroniser, stepped_by
from pushreduce.run.trainers import earlier_states, facts
from pushreduce.run.trainers.saved_step import SavedStep


class LoopState:
    """The `Store` of one call of `epochs`. The constructor is collective, and compares the hosts' jobs."""

    def __init__(
        self, model: nn.Module, synchroniser: Synchroniser, loader: Iterable[Any], count: int
    ) -> None:
        ranks = synchroniser.communicator
        of_loop = facts.of_loop(model, loader, count)
        of_job = own_code.facts() | of_loop | facts.of_model(model)
        facts.compare(of_job, ranks, "epochs()")
        file = build_on_all(ranks, partial(earlier_states.of_process().choose, of_loop, of_job))
        self._synchroniser = synchroniser
        self._count = count
        self._saved = SavedStep(model, ranks, file, lambda: synchroniser)
        self._snapshots: dict[int, tuple[int, Snapshot]] = {}
        """The last two steps and their snapshots, by the number of updates that the weights then include."""
        self._first: tuple[float, float] | None = None
        """The time and the share of the batches at which this process has begun to train."""
        client().tell(HandsOverState())

    def restore(self) -> Snapshot | None:
        if not (step := self._saved.fetch_newest()):
            return None
        snapshot = self._saved.load()
        stepped_by(self._synchroniser).load_state_dict(snapshot.pop("optimizer"))
        is_complete = snapshot["epoch"] == self._count
        self._saved.announce(
            "this call of epochs() is complete" if is_complete else f"resuming after step {step}"
        )
        return snapshot

    @contextmanager
    def watching(self) -> Iterator[None]:
        with self._saved.counting_updates(), self._saved.saving_if_interrupted(self._save):
            yield

    def note(self, step: int, snapshot: Snapshot, share_done: float) -> None:
        saved = self._saved
        num_updates = saved.num_updates + saved.is_update_pending
        self._snapshots = {
            **{key: value for key, value in self._snapshots.items() if key >= saved.num_updates},
            num_updates: (step, {**snapshot, "groups": saved.groups()}),
        }
        client().stop_if_interrupted()
        if self._first is None:
            self._first = time.monotonic(), share_done
            return
        began_at, first_share = self._first
        seconds_left = math.inf  # A stream has no length.
        if share_done > first_share:
            seconds_left = (time.monotonic() - began_at) * (1 - share_done) / (share_done - first_share)
        saved.after_step(seconds_left, self._save)

    def finish(self, step: int, snapshot: Snapshot) -> None:
        client().tell(TimeLeft(0.0))
        final = {**snapshot, "groups": self._saved.groups()}
        if isinstance(self._synchroniser, MeanGradient):
            self._saved.write(step, final)
            return
        with self._synchroniser.consensus():
            self._saved.write(step, final)

    def _save(self) -> None:
        """Saves the step that the weights include. If the loop is between its update and its next batch, none does."""
        step, snapshot = self._snapshots.get(self._saved.num_updates, (0, {}))
        if step and self._saved.has_current_state:
            self._saved.write(step, snapshot)
