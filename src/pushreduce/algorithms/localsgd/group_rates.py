"""SlowMo's gamma for an optimizer with several parameter groups, each of which may follow its own schedule.

SlowMo divides a block's progress by the learning rate, so that the momentum follows the schedule. The momentum is
stored in units of one rate, that of the first group that trains. If another group's rate changes relative to that one,
its part of the momentum is rescaled, which gives the same step as dividing by its own rate.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from pushreduce.algorithms.base.local_update import rate_of
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.handles import Handle


class GroupRates:
    """The mean learning rates of the blocks of one fragment.

    Args:
        parameters: the parameters in the fragment.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, parameters: Sequence[torch.Tensor]) -> None:
        self._optimizer = optimizer
        groups = optimizer.param_groups
        group_of = {parameter: number for number, group in enumerate(groups) for parameter in group["params"]}
        self._groups = [group_of.get(parameter, 0) for parameter in parameters]
        self._handle: Handle | None = None
        self.ratios = [0.0] * len(groups)
        """Each group's rate over gamma in the last block, or 0 if that is not known."""

    def send(self, communicator: Communicator, name: str, *, is_training: bool) -> Handle:
        """Starts averaging the rates of the ranks that are still training."""
        rates = [rate_of(group) for group in self._optimizer.param_groups[: len(self.ratios)]]
        message = torch.tensor([*rates, 1.0], dtype=torch.float64, device="cpu") * is_training
        self._handle = communicator.average_async(message, name)
        return self._handle

    def receive(self) -> list[float]:
        """Returns the mean rates, or nothing if no rank was training."""
        assert self._handle is not None
        *rates, share = self._handle.wait().tolist()
        return [rate / share for rate in rates] if share else []

    def rescale(self, momenta: Sequence[torch.Tensor], rates: Sequence[float]) -> float:
        """Converts each parameter's momentum to the groups' present `rates`, and returns gamma."""
        if gamma := next(filter(None, rates), 0.0):
            before = self.ratios
            self.ratios = [rate / gamma for rate in rates]
            for momentum, group in zip(momenta, self._groups, strict=True):
                if before[group] not in (0.0, self.ratios[group]):
                    momentum.mul_(self.ratios[group] / before[group])
        return gamma
