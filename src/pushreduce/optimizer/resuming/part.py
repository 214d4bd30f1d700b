"""The algorithm's part of an optimizer's state, including the settings that have been chosen for it."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce import algorithms
from pushreduce.algorithms.auto.candidates import ALL_REDUCE, FORECAST
from pushreduce.algorithms.components.optimizer_state import keeping_state
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.optimizer.choice.automatic_choice import AutomaticChoice, Chosen, JoiningChoice
from pushreduce.optimizer.guards.restart import has_residuals
from pushreduce.optimizer.resuming import saved_state
from pushreduce.settings.format_version import check_format

if TYPE_CHECKING:
    from pushreduce.optimizer.guards.worker import GuardedWorker

AlgorithmState = dict[str, Any]
STATE_KEY = "pushreduce"
"""The key of the part, beside torch's "state" and "param_groups"."""
_CHOSEN = "chosen"
_EPOCHS = "completed_epochs"


class StateKeeper:
    """Saves and loads the algorithm's part of one `DistributedOptimizer`'s state."""

    def __init__(self, worker: GuardedWorker, name: str, automatic: AutomaticChoice | None) -> None:
        self.worker = worker
        self._given_name = name
        # With join, a state brings back only the outer step, because the hosts measure all else together.
        self._automatic = None if worker.live else automatic
        self._of_joining = automatic if isinstance(automatic, JoiningChoice) else None
        self.completed_epochs: int | None = None
        """The epochs of a prepared loader, on which the order of its samples depends."""
        self.has_own_checkpoint = False
        """Whether this rank has loaded a state that it has saved itself, and which rank 0 therefore lacks."""

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The wrapped optimizer."""
        return self.worker.optimizer

    @property
    def _name(self) -> str:
        return self._given_name if self._automatic is None else self._automatic.chosen.algorithm

    def save(self, *, with_own: bool = True) -> AlgorithmState:
        """Returns the part. A rank's own state does not belong to the consensus model, so it is left out there."""
        part = saved_state.save(
            self.worker, self._name, with_own=with_own and not self.worker.is_in_consensus
        )
        if self._automatic is not None and self._automatic.is_final and self._automatic.is_adopted:
            part[_CHOSEN] = self._automatic.chosen._asdict()
        if self.completed_epochs is not None:
            part[_EPOCHS] = self.completed_epochs
        return part

    def load(self, part: AlgorithmState | None, *, is_strict: bool = False) -> None:
        """Loads a part, or restarts the algorithm if there is none.

        Args:
            is_strict: Whether a rank's own state of another algorithm is an error, instead of being reported as lost.
        """
        if not part:
            self.warn_of_missing(
                "the loaded state is that of a plain optimizer", "load that run's whole state"
            )
        else:
            check_format(part, "the optimizer's state")
            self.completed_epochs = part.get(_EPOCHS, self.completed_epochs)
            if self._automatic is not None:
                part = self._return_to_choice(self._automatic, part)
            # The scaled outer step has no momentum. Scripts have always continued any other by whitening.
            if self._of_joining is not None and part.get("common"):
                self._of_joining.resume_whitened(self.worker)
            if not is_strict and part["algorithm"] != self._name:
                part = {**part, "own": None}
        saved_state.load(self.worker, self._name, part)
        communicator = self.worker.algorithm.communicator
        self.has_own_checkpoint = communicator.rank > 0 and is_own(part, communicator)

    def warn_of_missing(self, cause: str, remedy: str) -> None:
        """Says on rank 0 what a state without a part lacks, if the algorithm needs anything."""
        algorithm = self.worker.algorithm
        lost = ["the outer momentum"] if algorithm.common_state() else []
        if self._automatic is not None and not self._automatic.is_final and algorithm.communicator.size > 1:
            lost = ["the chosen settings and any outer momentum"]
        if algorithm.communicator.rank == 0:
            if has_residuals(algorithm):
                lost += ["the residuals of compression"]
            if lost:
                warnings.warn(
                    f"{cause}, so {' and '.join(lost)} cannot be restored: if this resumes a run of pushreduce, "
                    f"{remedy}",
                    stacklevel=1,
                )

    def _return_to_choice(self, automatic: AutomaticChoice, part: AlgorithmState) -> AlgorithmState:
        if _CHOSEN not in part:
            return self._without_choice(automatic, part)
        # torch.distributed.checkpoint does not store an empty dictionary.
        chosen = Chosen(**{"settings": {}, **part[_CHOSEN]})
        algorithm = self.worker.algorithm
        if not automatic.suits(chosen):
            self.warn_of_missing(
                "the settings in the loaded state are for another pace", "pass that run's pace"
            )
            return {**part, "algorithm": None, "own": None}
        is_rebuilt = not chosen.trains_like(automatic.chosen)
        with keeping_own(
            self.worker.model, self.optimizer, is_rebuilt and is_own(part, algorithm.communicator)
        ):
            automatic.resume(self.worker, chosen, saved_state.places_of(part) or ())
        return part

    def _without_choice(self, automatic: AutomaticChoice, part: AlgorithmState) -> AlgorithmState:
        """Returns what can be loaded of a part that holds no chosen settings, and says what is lost."""
        is_synchronous = automatic.is_final and self._name == ALL_REDUCE.algorithm
        if not is_synchronous:
            if part["samples"] > 0:
                self.warn_of_missing("the loaded state has no chosen settings", "name that run's algorithm")
        elif part["algorithm"] == self._name:
            return part
        elif part["algorithm"] is not None and self.worker.coordinator.communicator.rank == 0:
            say_above_bars(f"pushreduce: {notice_of_other(part['algorithm'])}")
        return {**part, "algorithm": None, "own": None}


def notice_of_other(algorithm: str) -> str:
    """Returns the notice for a state of another algorithm, from which a job continues with the mean gradient."""
    name = algorithms.FORECAST if algorithm == FORECAST.algorithm else algorithms.STREAMING
    return (
        f"the loaded state is that of {algorithm}, but auto now waits for the mean gradient in every step: if that "
        f"is too slow, choose the algorithm {name}"
    )


def has_choice(part: AlgorithmState | None) -> bool:
    """Returns whether a part holds chosen settings, with which its job must continue."""
    return bool(part and _CHOSEN in part)


def is_key(key: object) -> bool:
    """Returns whether a key is that of a part. In a state of several optimizers, a colon and a name follow."""
    return isinstance(key, str) and key.partition(":")[0] == STATE_KEY


def split(state: Mapping[str, Any]) -> tuple[dict[str, Any], AlgorithmState | None]:
    """Returns torch's entries of an optimizer's state, and the part."""
    plain = {key: value for key, value in state.items() if not is_key(key)}
    if len(plain) < len(state) and isinstance(plain.get("state"), dict):
        # torch.distributed.checkpoint turns the numbers of parameters into strings.
        numbers = {
            str(parameter): parameter
            for group in plain.get("param_groups", ())
            for parameter in group["params"]
        }
        by_key = plain["state"]
        plain["state"] = {}
        for key, entries in by_key.items():
            number = numbers.get(key, key)
            plain["state"][number] = plain["state"][number] | entries if number in plain["state"] else entries
    return plain, next((value for key, value in state.items() if is_key(key) and value), None)


def outline_of(part: AlgorithmState | None) -> AlgorithmState | None:
    """Returns a part without its tensors. A rank that loads this receives the common ones from rank 0."""
    return {**part, "own": None, "common": {}} if part else None


def for_other_hosts(part: AlgorithmState) -> AlgorithmState:
    """Returns the part to load after a restart. It keeps a choice only if there is an outer momentum to keep."""
    return part if part.get("common") else starting_afresh(part)


def starting_afresh(part: AlgorithmState) -> AlgorithmState:
    """Returns a part with which the algorithm starts afresh, so that settings are chosen for the hosts that load it."""
    return {name: value for name, value in part.items() if name not in (_CHOSEN, "common")} | {"samples": 0}


def is_own(part: AlgorithmState | None, communicator: Communicator) -> bool:
    """Returns whether this rank can resume exactly from a part."""
    return bool(part and saved_state.own_state_in(part, communicator))


@contextmanager
def keeping_own(model: nn.Module, optimizer: torch.optim.Optimizer, is_needed: bool) -> Iterator[None]:
    """Keeps this rank's model and optimizer state, which a new algorithm would replace with those of rank 0."""
    if not is_needed:
        yield
        return
    tensors = [*(parameter for parameter in model.parameters() if parameter.requires_grad), *model.buffers()]
    values = [tensor.detach().to("cpu", copy=True) for tensor in tensors]
    with keeping_state(optimizer, offloads=True):
        yield
    for tensor, value in zip(tensors, values, strict=True):
        tensor.data.copy_(value)
