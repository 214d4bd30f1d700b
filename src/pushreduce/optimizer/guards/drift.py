"""Detects replicas that have diverged under algorithms that average only gradients, and so cannot correct that.

At intervals, all ranks asynchronously average a sample of their parameters and of its squares. Every rank thus gets
the same variance over ranks, so all of them stop, warn or average their parameters at the same update.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Protocol

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.interface.host_copy import HostCopy
from pushreduce.communication.interface.remedies import remedy
from pushreduce.optimizer.guards.replaced_weights import watch_loads

logger = logging.getLogger(__name__)

_EVERY_UPDATES = 32
_READ_AFTER_UPDATES = 4
_UPDATES_BETWEEN_REPAIRS = 4 * _EVERY_UPDATES
_WARN_ABOVE = 1e-4
_STOP_ABOVE = 2e-2
"""The limit on the growth between two checks. Different CPUs or GPUs round differently, but that adds up slowly."""
_STOP_AFTER_LOAD_ABOVE = 1e-3
"""The limit if only some ranks have loaded weights, as from a checkpoint that the other hosts lack."""


class Sample(Protocol):
    """The same few elements of each parameter on all ranks."""

    parameters: list[torch.nn.Parameter]

    def take(self) -> torch.Tensor:
        """Returns a copy of their present values, of shape [parameters, elements]."""


def average_replicas(communicator: Communicator, flat: FlatParameters, name: str) -> None:
    """Gives all ranks the mean of their parameters. It is collective."""
    payload = flat.new_payload()
    flat.copy_to(payload)
    flat.copy_from(communicator.average(payload, f"{name}.replicas", out=payload))


class DriftCheck:
    """One rank's side of the check. A distance is a standard deviation over ranks, relative to the parameter's values.

    Args:
        name: The name under which the averages are posted.
        describe: Returns the name of a parameter for a message.
        repair: Makes the parameters of all ranks equal. It is collective.
    """

    def __init__(
        self,
        communicator: Communicator,
        sample: Sample,
        name: str,
        describe: Callable[[torch.Tensor], str],
        repair: Callable[[], None],
    ) -> None:
        self._communicator = communicator
        self._name = name
        self._describe = describe
        self._sample = sample
        self.repair = repair
        self._num_updates = self._posted_at = 0
        self._copy: HostCopy | None = None  # A GPU's sample is sent at the next update, when it has arrived.
        self._handle: Handle | None = None
        self._distance = 0.0
        self._repairs = communicator.can_mix_devices
        """Hosts with other devices or versions round an update differently, which is no mistake of the script."""
        self._may_warn = not self._repairs
        self._has_loaded = False
        watch_loads(self)

    def note_load(self, module: torch.nn.Module) -> None:
        self._has_loaded |= not set(self._sample.parameters).isdisjoint(module.parameters())

    def before_update(self) -> None:
        """Starts or evaluates a check if one is due. All ranks must call it equally often.

        Raises:
            UsageError: On all ranks, if the replicas have suddenly diverged.
        """
        self._send_sample()
        if self._num_updates - self._posted_at >= _READ_AFTER_UPDATES:
            self.settle()
        if (
            self._repairs
            and self._num_updates % _UPDATES_BETWEEN_REPAIRS == 0
            and self._distance > _WARN_ABOVE
        ):
            self.repair()
        is_early = self._num_updates < _EVERY_UPDATES and self._num_updates % _READ_AFTER_UPDATES == 0
        if is_early or self._num_updates % _EVERY_UPDATES == 0:
            self._post()
        self._num_updates += 1

    def check_now(self) -> None:
        """Checks the current parameters, and returns to frequent checks for the next updates. It is collective."""
        self._post()
        self.settle()
        self._num_updates = 0

    def settle(self) -> None:
        """Reads the average that is in flight, if there is one."""
        self._send_sample()
        if self._handle is None:
            return
        handle = self._handle
        self._handle = None
        averages = handle.wait()
        mean, square = averages[:-1].view(2, len(self._sample.parameters), -1)
        have_only_some_loaded = (
            0 < round(float(averages[-1]) * self._communicator.size) < self._communicator.size
        )
        variances = (square - mean.square()).clamp(min=0.0).sum(1)
        squares = square.sum(1)
        # The floor keeps rounding in a parameter that is still near zero from counting as a large difference.
        distances = (variances / (squares + 1e-4 * squares.mean())).sqrt().nan_to_num(0.0)
        before = self._distance
        self._distance = float(distances.max())
        what = f"{self._describe(self._sample.parameters[int(distances.argmax())])} differs between ranks"
        if self._distance - before > (_STOP_AFTER_LOAD_ABOVE if have_only_some_loaded else _STOP_ABOVE):
            raise UsageError(
                f"{what} by {100 * self._distance:.2g} %, and this algorithm averages only gradients: load and change "
                "weights equally on all ranks, use one learning rate, and step all optimizers on all ranks"
                + remedy(". A DistributedOptimizer must wrap every optimizer", if_unchanged="")
            )
        if self._distance > _WARN_ABOVE and self._may_warn and self._communicator.rank == 0:
            self._may_warn = False
            logger.warning(
                "%s by %.2g %%, although all ranks should hold the same model: check that they change weights and "
                "learning rates in the same way",
                what,
                100 * self._distance,
            )

    def _post(self) -> None:
        self.settle()
        self._copy = HostCopy(self._sample.take())
        self._posted_at = self._num_updates
        if not self._copy.is_in_flight:
            self._send_sample()

    def _send_sample(self) -> None:
        if self._copy is not None:
            values = self._copy.wait().double().flatten()
            self._copy = None
            payload = torch.cat([values, values.square(), values.new_tensor([self._has_loaded])])
            self._handle = self._communicator.average_async(payload, self._name)
            self._has_loaded = False
