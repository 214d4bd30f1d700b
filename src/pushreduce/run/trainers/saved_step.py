"""Saves and restores the model and the optimizer of a job's last complete step, for a trainer or a loop.

`client()` is the connection to the process of `pushreduce run` that has started the script on this host. That process
interrupts the ranks when the job has to stop or to restart, for example after the loss of a host.
`client().stop_if_interrupted()` then calls `client().save` and ends the rank.
"""

from __future__ import annotations

import math
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from torch import nn

from pushreduce.algorithms.base.shares import share_of_own_worker
from pushreduce.algorithms.components.combined_optimizer import parameters_of, parts_of
from pushreduce.communication.interface.agent_messages import Interruption, TimeLeft
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.gradients.mean_gradient import MeanGradient
from pushreduce.gradients.named_algorithm import Synchroniser
from pushreduce.optimizer.batches.divided_script import DividedScript
from pushreduce.optimizer.resuming.part import STATE_KEY, for_other_hosts
from pushreduce.overrides import overriding
from pushreduce.run.trainers import state_file

_SECONDS_BETWEEN_SAVES = 60.0
"""The shortest time between two periodic saves. They are needed only if all hosts lose their power at once."""
_MAX_SAVING_SHARE = 0.01
"""The largest share of the time that periodic saves may take."""
_SECONDS_BETWEEN_REPORTS = 1.0
"""The shortest time between two reports of the time left, by which the agent decides whether a new host is worth it."""


class SavedStep:
    """One rank's side of the state file of one training. The caller adds a snapshot of its own small state.

    Args:
        file: This host's file for the state.
        synchroniser: Returns what keeps the ranks' models together now. A trainer creates it only inside its loop.
    """

    def __init__(
        self,
        model: nn.Module,
        ranks: Communicator,
        file: state_file.StateChoice,
        synchroniser: Callable[[], Synchroniser],
    ) -> None:
        self._model = model
        self._ranks = ranks
        self._file = file
        self._synchroniser = synchroniser
        self._trained: set[torch.Tensor] = {each for each in model.parameters() if each.requires_grad}
        """The weights that training may have changed. A restarted script creates or loads the others again."""
        self.num_updates = 0
        """The number of updates that the plain optimizer has applied to the weights. The caller may set it."""
        self._next_save_at = time.monotonic() + _SECONDS_BETWEEN_SAVES
        self._next_report_at = -math.inf

    # -- restoring -------------------------------------------------------------------------------------------------

    def fetch_newest(self) -> int:
        """Gives all hosts the newest state, and returns its step, or 0 if no host has one. It is collective."""
        return state_file.fetch_newest(self._file, self._ranks)

    def load(self) -> dict[str, Any]:
        """Gives the model the weights and buffers in this host's file, and returns the file's other entries."""
        state = state_file.read(self._file.path)
        tensors = dict([*self._model.named_parameters(), *self._model.named_buffers()])
        for name, values in state.pop("weights").items():
            tensors[name].data.copy_(values)  # Autograd forbids an in-place change of a parameter itself.
            self._trained.add(tensors[name])
        return state

    def announce(self, action: str) -> None:
        """Tells the user on each host what happens because of the loaded state."""
        if self._ranks.local_rank == 0:
            say(f"pushreduce: {action}. To start afresh, {state_file.how_to_delete(self._file.path.parent)}")

    # -- training ----------------------------------------------------------------------------------------------------

    @property
    def plain_optimizer(self) -> torch.optim.Optimizer:
        """The optimizer that applies the updates."""
        synchroniser = self._synchroniser()
        return synchroniser.optimizer if isinstance(synchroniser, MeanGradient) else synchroniser.wrapped

    @contextmanager
    def counting_updates(self) -> Iterator[None]:
        """Returns a context in which `num_updates` grows as soon as the plain optimizer has applied an update."""

        def count(*_: object) -> None:
            self.num_updates += 1
            parameters = parameters_of(self.plain_optimizer)
            self._trained.update(parameter for parameter in parameters if parameter.grad is not None)

        with ExitStack() as hooks:
            for part in parts_of(self.plain_optimizer):
                hooks.enter_context(part.register_step_post_hook(count))
            yield

    @contextmanager
    def saving_if_interrupted(self, save: Callable[[], None]) -> Iterator[None]:
        """Returns the context of the training, in which an interruption calls `save` before the process ends."""
        with overriding(client(), save=save), ExitStack() as changes:
            # A machine that shuts down sends SIGTERM to every process. Only the main thread can set a handler.
            if threading.current_thread() is threading.main_thread():
                # These flags make the rank stop without waiting for the others, as its host leaves the job.
                stop = Interruption(has_lost_rank=True, is_final=True)
                previous_handler = signal.signal(signal.SIGTERM, lambda *_: client().interrupt(stop))
                changes.callback(signal.signal, signal.SIGTERM, previous_handler)
            yield
        # The training is complete, so an interruption now ends the process only if this host is leaving the job.
        client().stop_if_interrupted(only_for_good=True)

    def after_step(self, seconds_left: float, save: Callable[[], None]) -> None:
        """Reports the time that the training will still take, and calls `save` if a periodic save is due."""
        now = time.monotonic()
        if now >= self._next_report_at:
            self._next_report_at = now + _SECONDS_BETWEEN_REPORTS
            client().tell(TimeLeft(seconds_left))
        if now > self._next_save_at:
            save()
            saving_seconds = time.monotonic() - now
            self._next_save_at = now + max(_SECONDS_BETWEEN_SAVES, saving_seconds / _MAX_SAVING_SHARE)

    @property
    def is_update_pending(self) -> bool:
        """Whether the last step is provisional, as it is under a forecast until its mean gradient has arrived."""
        synchroniser = self._synchroniser()
        if isinstance(synchroniser, MeanGradient):
            return False
        return synchroniser.algorithm.forecasts and synchroniser.algorithm.is_in_flight

    @property
    def has_current_state(self) -> bool:
        """Whether this rank's optimizer is up to date. With local steps, it is not on a host that computes no rows."""
        optimizer = self._synchroniser()
        if isinstance(optimizer, MeanGradient) or optimizer.algorithm.replicas_are_identical:
            return True
        divider = optimizer.batches.divider
        # Only a `DividedScript` divides the batches by speed, and so may give a host no rows.
        if not isinstance(divider, DividedScript):
            return True
        # A worker is the group of ranks that train one copy of the model together.
        return share_of_own_worker(optimizer.algorithm, divider.shares.recent_shares) > 0

    def groups(self) -> list[dict[str, Any]]:
        """Returns the optimizer's settings, for a snapshot. A scheduler may have moved on by the time of a save."""
        return [
            {name: value for name, value in group.items() if name != "params"}
            for group in self.plain_optimizer.param_groups
        ]

    # -- saving ----------------------------------------------------------------------------------------------------

    def write(self, step: int, snapshot: dict[str, Any]) -> None:
        """Writes the state file if this is the host's first rank. A failure gives only a warning.

        Args:
            snapshot: The caller's state of the step that the weights include, with `groups` under that name.
        """
        if self._ranks.local_rank > 0:
            return
        synchroniser = self._synchroniser()
        path = self._file.path
        try:
            # This sets any provisional step aside, so that the weights are those of a complete step.
            with (
                nullcontext()
                if isinstance(synchroniser, MeanGradient)
                else synchroniser.algorithm.without_forecast()
            ):
                large = {"weights": self._weights(), "optimizer": self._optimizer_state(snapshot["groups"])}
                state_file.write(path, step, {**snapshot, **large}, self._file.origin)
        except (OSError, UsageError) as error:
            say(
                f"pushreduce: warning: a restart may repeat many steps, because {path} cannot be saved ({error})"
            )

    def _weights(self) -> dict[str, torch.Tensor]:
        """Returns the trained weights and the persistent buffers."""
        model = self._model
        weights: dict[str, torch.Tensor] = {
            name: parameter
            for name, parameter in model.named_parameters()
            if parameter.requires_grad or parameter in self._trained
        }
        persistent_names = model.state_dict().keys()
        return weights | {name: buffer for name, buffer in model.named_buffers() if name in persistent_names}

    def _optimizer_state(self, groups: list[dict[str, Any]]) -> dict[str, Any]:
        synchroniser = self._synchroniser()
        if isinstance(synchroniser, MeanGradient):
            state = synchroniser.optimizer.state_dict()
        else:
            state = synchroniser.consensus_state_dict()  # It omits what only this rank has.
            # This entry is the algorithm's state. A restarted job may have other hosts, for which the settings should
            # be chosen again. The choice is therefore dropped, unless that would lose an outer momentum.
            state[STATE_KEY] = for_other_hosts(state[STATE_KEY])
        for group, saved_group in zip(state["param_groups"], groups, strict=True):
            group.update(saved_group)
        return state
