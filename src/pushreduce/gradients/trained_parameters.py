"""The parameters whose gradients a divided step averages, and the check whether the script has changed that set."""

from __future__ import annotations

from collections.abc import Collection

import torch
from torch import nn

from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.communication.interface.errors import UsageError


class TrainedParameters:
    """A model's trainable parameters as they are now, except those that each rank keeps apart.

    Args:
        earlier: The parameters that have been trained so far. One that the script has frozen since stays in the set.

    Raises:
        UsageError: If the parameters cannot travel in buckets.
    """

    def __init__(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, earlier: Collection[nn.Parameter] = ()
    ) -> None:
        self._optimizer = optimizer
        local = rank_local_tensors(model)
        shared = [parameter for parameter in model.parameters() if parameter not in local]
        known = set(earlier)
        self.parameters = [each for each in shared if each.requires_grad or each in known]
        self._frozen = [each for each in shared if not (each.requires_grad or each in known)]
        of_model = set(model.parameters())
        self.outside = [each for each in parameters_of(optimizer) if each not in of_model]
        """The optimizer's tensors that the model lacks, whose gradients are not averaged."""
        self.num_groups = len(optimizer.param_groups)
        self._in_optimizer = self._ids_in_optimizer()
        self._refuse_unsupported()

    def have_changed(self) -> bool:
        """Returns whether the script has unfrozen a parameter, or has changed the optimizer's groups.

        Every step asks, so it does not walk through the model, which takes milliseconds if that has many adapters.
        """
        is_unfrozen = any(parameter.requires_grad for parameter in self._frozen)
        return is_unfrozen or self._ids_in_optimizer() != self._in_optimizer

    def layout(self) -> str:
        """Returns a description that must be the same on all ranks."""
        return repr((self.num_groups, [(each.shape, each.dtype) for each in self.parameters]))

    def _ids_in_optimizer(self) -> list[list[int]]:
        return [list(map(id, group["params"])) for group in self._optimizer.param_groups]

    def _refuse_unsupported(self) -> None:
        if not self.parameters:
            raise UsageError("the model has no trainable parameter: set requires_grad on those to train")
        devices = sorted({str(parameter.device) for parameter in self.parameters})
        if len(devices) > 1:
            raise UsageError(f"the parameters are on several devices {devices}: move them to one")
        if devices == ["meta"]:
            raise UsageError("the parameters are on the meta device: materialise and initialise them first")
        if any(parameter.is_complex() for parameter in self.parameters):
            raise UsageError("a parameter is complex: store it as two real ones, with torch.view_as_real")
