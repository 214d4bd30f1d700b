"""Tells the user in how many bits the gradients travel under `compression="auto"`."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from pushreduce.algorithms.auto.explanation import limits_of, reference_of, result_of
from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.base.shares import Stepper

if TYPE_CHECKING:
    from pushreduce.compression.bit_chooser import BitChooser


def bit_chooser_of(algorithm: Stepper) -> BitChooser | None:
    """Returns the object that chooses the algorithm's bits, or None if they are fixed."""
    return getattr(algorithm, "bit_chooser", None)


def report_width(algorithm: Stepper, job: Job | None, say: Callable[[str], None]) -> bool:
    """Returns whether the chooser has a new width to announce. On rank 0, it passes any news to `say`."""
    if (chooser := bit_chooser_of(algorithm)) is None or not chooser.may_have_news:
        return False
    chooser.may_have_news = False
    ranks = algorithm.communicator
    reference = reference_of(job)
    # The chooser knows only of the rounding, and not of what else differs.
    announcement = chooser.announcement(reference).replace(f"the same model as {reference}", result_of(job))
    advice = chooser.advice()
    if announcement and ranks.rank == 0:
        say(announcement + limits_of(job, ranks.size))
    if advice and ranks.rank == 0:
        say(advice)
    if announcement and chooser.bits < 32:
        ranks.explain_slow_link()
    return bool(announcement)


def line_of_one_host(job: Job | None, num_ranks: int) -> str:
    """Returns the line that says which model the ranks of a single host get from `auto`."""
    result = f"{result_of(job)}{limits_of(job, num_ranks)}"
    return f"the ranks of a single host average exactly, so you get {result}"
