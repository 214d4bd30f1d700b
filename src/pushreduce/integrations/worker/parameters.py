"""Rejects models and optimizers that cannot be synchronised, and warns of parameters that no optimizer updates."""

from __future__ import annotations

import warnings

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.communication.interface.errors import UsageError

# The classes are matched by name, so that none of these libraries has to be imported.
_SHARDING = {
    "FullyShardedDataParallel": "FSDP",
    "FSDPModule": "FSDP",
    "FlatParameter": "FSDP",
    "DTensor": "DTensor",
    "DeepSpeedEngine": "DeepSpeed",
    "DeepSpeedZeroOptimizer": "DeepSpeed",
    "DeepSpeedZeroOptimizer_Stage3": "DeepSpeed",
    "DeepSpeedOptimizerWrapper": "DeepSpeed",
    "ZeroRedundancyOptimizer": "ZeroRedundancyOptimizer",
}


def refuse_sharded(model: nn.Module, *optimizers: torch.optim.Optimizer) -> None:
    """Raises UsageError if the model or an optimizer is split over ranks."""
    parameters = list(model.parameters())
    kinds = dict.fromkeys(map(type, [*model.modules(), *parameters, *optimizers]))
    found = [
        _SHARDING[base.__name__] for kind in kinds for base in kind.__mro__ if base.__name__ in _SHARDING
    ]
    if any(hasattr(parameter, "ds_id") for parameter in parameters):  # ZeRO stage 3 marks plain parameters
        found.append("DeepSpeed")
    if found:
        raise UsageError(
            f"the model or its optimizer uses {found[0]}, but every rank must hold all parameters and their "
            f"optimizer state: remove {found[0]}, and give DistributedOptimizer the plain model and optimizer"
        )


def layout_of(model: nn.Module, optimizer: torch.optim.Optimizer) -> list[object]:
    """Returns the shapes, dtypes, `requires_grad` flags and group sizes, which must be the same on all ranks."""
    tensors = [*model.parameters(), *model.buffers()]
    groups = [len(group["params"]) for group in optimizer.param_groups]
    return [[(tuple(each.shape), str(each.dtype), each.requires_grad) for each in tensors], groups]


def warn_of_uncovered(algorithm: Algorithm, covered: set[nn.Parameter]) -> None:
    """Warns if a parameter of the algorithm has a gradient, but is not among those of the wrapped optimizers."""
    parameters = algorithm.parameters.parameters
    if uncovered := [each for each in parameters if each not in covered and each.grad is not None]:
        warnings.warn(
            f"{algorithm.name_of(uncovered[0])} requires a gradient but is in no wrapped optimizer "
            f"({len(uncovered)} in all): pass every optimizer, as in DistributedOptimizer([muon, adamw], model), "
            "or freeze the parameters that are not trained",
            stacklevel=6,
        )
