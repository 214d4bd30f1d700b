"""Inspects a script's parameters: whether they can be synchronised, whether all are trained, and their values."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterable

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.differing import checksums_of, is_plain
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.rank_local import rank_local_tensors, shared_tensors
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.communication.interface.remedies import remedy
from pushreduce.optimizer.guards.norm_limits import check_norm_limits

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

_MIN_PER_PARAMETER = 8
_MIN_IN_ALL = 512
_MAX_ROWS = 1 << 18
_MAX_DECAY_PER_RATE = 50.0
"""The limit on a step's weight decay, in units of the learning rate. Adam's own updates are at most about 1."""


def sharding_of(objects: Iterable[object]) -> str:
    """Returns the name of the library by which any of these modules, parameters or optimizers is sharded, or ""."""
    kinds = dict.fromkeys(map(type, objects))
    names = (base.__name__ for kind in kinds for base in kind.__mro__)
    return next((_SHARDING[name] for name in names if name in _SHARDING), "")


def refuse_sharded(model: nn.Module, *optimizers: torch.optim.Optimizer) -> None:
    """Raises UsageError if the model or an optimizer is split over ranks."""
    parameters = list(model.parameters())
    found = sharding_of([*model.modules(), *parameters, *optimizers])
    # ZeRO stage 3 marks plain parameters.
    if not found and any(hasattr(parameter, "ds_id") for parameter in parameters):
        found = "DeepSpeed"
    if found == "FSDP":
        raise UsageError(
            "the model uses FSDP in a way that is not supported: "
            + remedy(
                "call fully_shard(module, mesh=pushreduce.host_mesh()) yourself before you create the optimizer",
                if_unchanged="add --ddp to the options of pushreduce run",
            )
            + ", or use the plain model"
        )
    if found:
        raise UsageError(
            f"the model or its optimizer uses {found}, but every rank must hold all parameters and their "
            f"optimizer state: remove {found}"
            + remedy(", and give DistributedOptimizer the plain model and optimizer", if_unchanged="")
        )


def layout_of(model: nn.Module, optimizer: torch.optim.Optimizer) -> list[object]:
    """Returns the shapes, dtypes, `requires_grad` flags and group sizes, which must be the same on all ranks."""
    tensors = shared_tensors(model)
    local = rank_local_tensors(model)
    groups = [
        sum(parameter not in local for parameter in group["params"]) for group in optimizer.param_groups
    ]
    return [layout_of_tensors(tensors), groups]


def layout_of_tensors(tensors: Iterable[torch.Tensor]) -> list[tuple[tuple[int, ...], str, bool]]:
    """Returns each tensor's shape, dtype and `requires_grad` flag."""
    return [(tuple(tensor.shape), str(tensor.dtype), tensor.requires_grad) for tensor in tensors]


def warn_of_uncovered(algorithm: Algorithm, covered: set[nn.Parameter]) -> None:
    """Warns if a parameter of the algorithm has a gradient, but is not among those of the wrapped optimizers."""
    parameters = algorithm.parameters.parameters
    if uncovered := [
        parameter for parameter in parameters if parameter not in covered and parameter.grad is not None
    ]:
        warnings.warn(
            f"{algorithm.name_of(uncovered[0])} requires a gradient but is in no wrapped optimizer "
            f"({len(uncovered)} in all): "
            + remedy("pass every optimizer, as in DistributedOptimizer([muon, adamw], model)")
            + ", or freeze the parameters that are not trained",
            stacklevel=6,
        )


def check_values(
    algorithm: Algorithm, frozen_checksums: dict[torch.Tensor, int], *, has_outer_step: bool
) -> None:
    """Inspects the values before an algorithm's first step, by when the script has loaded its weights.

    Args:
        frozen_checksums: It is filled, if it is empty and the ranks' frozen parameters may come to differ.
    """
    check_norm_limits(algorithm, has_outer_step=has_outer_step)
    refuse_extreme_values(algorithm)
    has_mean = isinstance(algorithm, EarlyAverage) and algorithm.averages_early
    if not has_mean and algorithm.communicator.size > 1:
        warn_of_decisions_by_gradient(algorithm.model)
    if not (frozen_checksums or algorithm.holds_shared_weights):
        frozen_checksums.update(checksums_of_frozen(algorithm.model.parameters()))


def checksums_of_frozen(tensors: Iterable[torch.Tensor]) -> dict[torch.Tensor, int]:
    """Returns a checksum for each of the tensors that is a frozen parameter."""
    frozen = [
        tensor
        for tensor in tensors
        if isinstance(tensor, torch.nn.Parameter) and not tensor.requires_grad and is_plain(tensor)
    ]
    return dict(zip(frozen, checksums_of(frozen), strict=True))


def refuse_extreme_values(algorithm: Algorithm) -> None:
    """Raises UsageError for constants that stand for minus infinity, such as a CRF's forbidden transitions."""
    parameters = [parameter for parameter in algorithm.parameters.parameters if parameter.numel() > 0]
    largest = torch_private.foreach_norm([parameter.detach() for parameter in parameters], math.inf)
    decays = {
        parameter: group.get("weight_decay") or 0
        for group in algorithm.optimizer.param_groups
        for parameter in group["params"]
    }
    # Below 16 bits, values share a scale with their neighbours.
    is_coarse = getattr(getattr(algorithm, "settings", None), "wire_share", 1.0) < 0.5
    sends_decay = is_coarse and not algorithm.replicas_are_identical and algorithm.communicator.size > 1
    for parameter, value in zip(
        parameters, torch.stack([magnitude.double() for magnitude in largest]).tolist(), strict=True
    ):
        if math.isinf(value):
            raise UsageError(
                f"{algorithm.name_of(parameter)} holds infinite values, which cannot be told from an overflow: keep "
                "them in a buffer, and add that in the forward pass"
            )
        if sends_decay and value * decays.get(parameter, 0) > _MAX_DECAY_PER_RATE:
            raise UsageError(
                f"{algorithm.name_of(parameter)} holds values of size {value:.0e}, whose weight decay would drown the "
                "other changes in a compressed message: put it in a group with weight_decay=0"
            )


def warn_of_decisions_by_gradient(model: nn.Module) -> None:
    """Warns of a library that changes the model according to `.grad`. Call it if that holds each rank's own."""
    if any(type(module).__name__ == "AdaLoraModel" for module in model.modules()):
        warnings.warn(
            "AdaLoRA prunes by each rank's own gradients under this algorithm, so the ranks will keep different parts "
            "of the adapters: use plain LoRA, or choose all-reduce SGD without compression",
            stacklevel=1,
        )


class ParameterSample:
    """The same evenly spaced elements on all ranks."""

    def __init__(self, flat: FlatParameters) -> None:
        self._flat = flat
        self._width = max(_MIN_PER_PARAMETER, _MIN_IN_ALL // len(flat.parameters))
        self.parameters: list[torch.nn.Parameter] = []
        """The parameter of each row of the sample."""
        self._indices = []
        for parameters in flat.by_buffer:
            own = [parameter for parameter in parameters if parameter.numel() > 0]
            lengths = torch.tensor([parameter.numel() for parameter in own], dtype=torch.int64)[:, None]
            within = (2 * torch.arange(self._width) + 1) * lengths // (2 * self._width)
            self._indices.append((lengths.cumsum(0) - lengths + within).to(flat.device))
            self.parameters += own

    def take(self) -> torch.Tensor:
        """Returns a copy of the current values, of shape [parameters, elements], on the parameters' device."""
        pairs = zip(self._flat.buffers, self._indices, strict=True)
        return torch.cat([buffer[index].to(self._flat.payload_dtype) for buffer, index in pairs])


class RowSample:
    """One element of each row of the matrices, along a diagonal, so that it shows a write to a single row."""

    def __init__(self, flat: FlatParameters) -> None:
        self._flat = flat
        self._indices = []
        for buffer, parameters in zip(flat.buffers, flat.by_buffer, strict=True):
            parts = [torch.zeros(min(len(buffer), 1), dtype=torch.int64, device="cpu")]
            first = 0
            for parameter in parameters:
                if parameter.dim() > 1 and parameter.numel() > 0:
                    width = parameter.numel() // len(parameter)
                    rows = torch.arange(0, len(parameter), len(parameter) // _MAX_ROWS + 1, device="cpu")
                    parts.append(first + rows * width + rows % width)
                first += parameter.numel()
            self._indices.append(torch.cat(parts).to(flat.device))

    def take(self) -> torch.Tensor:
        """Returns a copy of the current values, as a vector on the parameters' device."""
        pairs = zip(self._flat.buffers, self._indices, strict=True)
        return torch.cat(
            [buffer.index_select(0, index).to(self._flat.payload_dtype) for buffer, index in pairs]
        )
