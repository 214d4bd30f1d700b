"""Tells the user in which respects a job with divided batches differs from training on one machine."""

from __future__ import annotations

from typing import Any, Protocol

from pushreduce.algorithms.auto.facts import Job
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.notices import say_above_bars


class Description(Protocol):
    """The facts about a job, from which its settings are chosen and the line about its model is worded."""

    job: Job | None
    has_named_model: bool

    def describe(self, **entries: Any) -> None:
        """Sets entries of the `job`."""


class Notices:
    """Prints each notice once, on rank 0 of a job with several ranks.

    Args:
        description: Takes the facts about the job. It is None if no line will say which model the job gives.
    """

    def __init__(self, ranks: Communicator, description: Description | None) -> None:
        self._ranks = ranks
        self._description = description
        job = description and description.job
        self.differences: list[str] = list(job.differences) if job else []
        self._said: set[str] = set()

    def describe(self, **entries: Any) -> None:
        """Records entries of the `Job`."""
        if self._description is not None:
            self._description.describe(**entries)

    def note_difference(self, clause: str) -> None:
        """Tells the user of a difference from one machine, such as other dropout masks, unless it has been noted.

        The clause completes "unlike on one machine, ...". If the line about the model has yet to come, the clause is
        printed there.
        """
        if clause in self.differences:
            return
        self.differences.append(clause)
        self.describe(differences=tuple(self.differences))
        if not self._awaits_line_about_model:
            self.say(f"unlike on one machine, {clause}")

    def note_loss_scaling(self) -> None:
        """Notes the difference that a `GradScaler` causes."""
        self.note_difference("an overflow in float16 may skip other samples, or shift the schedule by a step")

    def say(self, notice: str) -> None:
        """Prints a notice, unless it has been printed before."""
        if notice not in self._said and self._ranks.rank == 0 and self._ranks.size > 1:
            self._said.add(notice)
            say_above_bars(f"pushreduce: {notice}")

    def announce_equal_sizes(self) -> None:
        """Tells the user that collective calls keep the local batches from following the ranks' speeds."""
        self.say(
            "the ranks compute equal parts of each batch, because the model or its loss makes collective calls: "
            "remove those to let a fast host compute more"
        )

    def close(self) -> None:
        """Prints the noted differences, if the job has ended before a line has done so."""
        if self._awaits_line_about_model and self.differences:
            self.say(f"unlike on one machine, {'; '.join(self.differences)}")

    @property
    def _awaits_line_about_model(self) -> bool:
        return self._description is not None and not self._description.has_named_model
