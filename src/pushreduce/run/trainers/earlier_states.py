"""Chooses the state file of one call of `train()`, and explains why the command's other states cannot be used.

A saved state is used only if the job's code, model, arguments and data are still the same. Otherwise it stays on the
disk, even after the new job has finished, so that the user can undo the change and resume it. `Origin` describes those
four, and says which command and which call of `train()` have saved it.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from pushreduce.communication.interface.agent_messages import RankEnvironment
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.comparison import Facts, is_unequal, is_unequal_on_both
from pushreduce.communication.runtime.host_facts import digest
from pushreduce.communication.runtime.job import job_facts
from pushreduce.run.trainers import state_file
from pushreduce.run.trainers.state_file import Origin
from pushreduce.settings.error_text import listed_up_to

_MAX_LISTED = 3
"""The largest number of changed facts that a message names."""
_CODE = (job_facts.MODULE, job_facts.MODEL_CODE)
_MAY_BE_MISSING = (job_facts.MODULE, job_facts.MODEL_SETTING)
"""The prefixes of the facts whose presence depends on the installed libraries."""
_ONLY_FOR_HOSTS = (job_facts.HYPERPARAMETER, job_facts.MODULE_CODE, job_facts.FILE, job_facts.OPTION)
"""The prefixes of the facts that do not decide whether a state is used."""


class EarlierStates:
    """Finds the states of one process's calls of `train()` on this host's disk. It does not communicate."""

    def __init__(self, assignment: RankEnvironment) -> None:
        self._assignment = assignment
        self._folder = Path(assignment.folder)
        """The folder with this command's states. Its siblings hold those of other commands."""
        self._calls = itertools.count()
        self._of_first_trainer: Facts = {}
        """The trainer's facts at the first call. The file names of all calls depend on them."""

    def choose(self, of_trainer: Facts, of_job: Facts) -> state_file.StateChoice:
        """Returns the file of the next call, which may not exist yet, and counts that call.

        Of the states with this job's facts, it chooses the one with the most steps.

        Args:
            of_trainer: The facts of the trainer's arguments, weights and data, from `facts.of_trainer`.
            of_job: All facts of the job, including `of_trainer`.

        Raises:
            ValueError: if the call's state is damaged or has a newer format.
        """
        call = next(self._calls)
        self._of_first_trainer = self._of_first_trainer or of_trainer
        origin = Origin(self._assignment.command_id, call, dict(of_job), self._assignment.command_facts)
        # The stem covers only some of the facts, so states that differ in the others share it.
        script_facts = {**self._of_first_trainer, job_facts.SCRIPT: of_job[job_facts.SCRIPT]}
        stem = digest(ascii([script_facts, of_trainer, call]).encode())
        # A file's name is the stem and a digest of its origin. Files of version 0.5.0 have only the stem, and no facts.
        usable = [state for state in sorted(self._folder.glob(f"{stem}*")) if not _changes(state, origin)]
        if not usable:
            path = self._folder / f"{stem}-{digest(ascii(origin).encode())}"
            return state_file.StateChoice(path, origin, if_unused=" ".join(self._reasons(origin)))
        path = max(usable, key=state_file.step_of)
        superseded = tuple(state for state in usable if state != path)
        has_recorded_facts = state_file.origin_of(path) is not None
        if has_recorded_facts:
            return state_file.StateChoice(path, origin, superseded)
        caveat = (
            f"{path} is from an earlier version of pushreduce, which did not record the script's modules or the "
            "model's settings. If you have changed one since, stop the job and delete that file on all hosts"
        )
        return state_file.StateChoice(path, origin, superseded, if_used=caveat)

    def _reasons(self, origin: Origin) -> Iterator[str]:
        """Yields a sentence for each state that the same command has left for this call, on why it is not used."""
        # The same command line gets another folder if its seed, a configuration file or the program's path changes.
        # The neighbouring folders are therefore searched too.
        for path in sorted(self._folder.parent.glob("*/[!.]*")):  # The pattern skips hidden files.
            with suppress(OSError, ValueError):  # What cannot be read cannot be traced to this command.
                saved = state_file.origin_of(path)
                # A state without an origin does not say which call it belongs to, so only the first call reports it.
                if saved is None and path.parent == self._folder and origin.call == 0:
                    changed = "the script, its arguments, its model or its data"
                elif saved is not None and (saved.command_id, saved.call) == (origin.command_id, origin.call):
                    # The command's facts choose the folder, so they can explain only a state in another one.
                    command_changes = _changed_facts(saved.command_facts, origin.command_facts)
                    subjects = [] if path.parent == self._folder else command_changes
                    changed = _in_words(subjects + _changes(path, origin))
                else:
                    continue
                yield f"The state {path} cannot be used after a change to {changed}."


@cache
def of_process() -> EarlierStates:
    """Returns the one object that counts this process's calls."""
    return EarlierStates(client().assignment)


def _changes(path: Path, origin: Origin) -> list[str]:
    """Returns the names of the facts in which a saved state differs from this job, or [] if it recorded no facts."""
    saved = state_file.origin_of(path)
    return [] if saved is None else _changed_facts(saved.facts, origin.facts)


def _changed_facts(saved: Facts, now: Facts) -> list[str]:
    """Returns the names of the facts that have changed. Those of code come first, because it may cause the rest."""

    def has_changed(name: str) -> bool:
        differs = is_unequal_on_both if name.startswith(_MAY_BE_MISSING) else is_unequal
        return not name.startswith(_ONLY_FOR_HOSTS) and differs(name, saved, now)

    def order(name: str) -> tuple[bool, bool]:
        is_code = name == job_facts.SCRIPT or name.startswith(_CODE)
        return (
            not is_code,
            name == job_facts.MODEL,
        )  # The digest of the whole model says less than any setting.

    return sorted(filter(has_changed, {**saved, **now}), key=order)


def _in_words(subjects: list[str]) -> str:
    """Returns a phrase for the names of the changed facts, such as "a, b, c and 2 more".

    If no fact has changed, the state is unused only because it is in another folder, so the phrase says that.
    """
    if not subjects:
        return "the name of its folder"
    return listed_up_to(_MAX_LISTED, subjects)
