"""Adapts and checks an Accelerate `Accelerator` that trains with a `DistributedOptimizer`.

Accelerate runs its usual multi-process code on the process group of `pushreduce.init()`. Scripts need not import this
module, because `optimizer/trainers.py` loads it.

Under local steps, a script may take its batches from the loader that `optimizer.prepare` returns. Each rank then
computes a part of one machine's batch.

Importing this module replaces the functions of Accelerate that are listed at its end. Each replacement receives the
replaced function as `original`, followed by the arguments of the call. For a method, the first of these is
`self`, which is the `Accelerator` unless the replacement's docstring names another class.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakSet, ref

import torch
from torch.nn.parallel import DistributedDataParallel

from pushreduce import patches
from pushreduce.settings.error_text import explain_missing_extras

with explain_missing_extras():
    from accelerate.state import DistributedType

from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.devices import gpus
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.integrations.accelerate_loader import AcceleratedLoader
from pushreduce.integrations.unsupported import refuse_in_trainer
from pushreduce.optimizer import process, trainers
from pushreduce.optimizer.batches.dealer import EqualParts
from pushreduce.optimizer.batches.loader import PreparedLoader
from pushreduce.optimizer.divided_sampler import DividedBatchSampler
from pushreduce.optimizer.guards.ddp import PassiveDDP
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.optimizer.sampler import SharedBatchSampler
from pushreduce.overrides import overriding

if TYPE_CHECKING:
    from accelerate import Accelerator

_SHARDING = {"FSDP": "FSDP", "DEEPSPEED": "DeepSpeed", "MEGATRON_LM": "Megatron-LM"}
"""The names that messages use for those of Accelerate's distributed types that shard the model."""
_LAUNCHER_VARIABLES = ("PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE", "WORLD_SIZE", "LOCAL_RANK")
"""The environment variables from which Accelerate concludes that it is one of several processes."""

with_own_data: WeakSet[Any] = WeakSet()
"""Accelerators that are meant to see one process, because the script gives each rank its own share of the data."""
_checked = WeakKeyDictionary[Any, list[object]]()
"""The result of `_set_up_of` with which each accelerator has last passed `_check_in_backward`."""


def distributed_optimizer_in(optimizer: object) -> DistributedOptimizer | None:
    """Returns `optimizer`, without Accelerate's wrappers, if it is a `DistributedOptimizer`, and otherwise None."""
    while isinstance(optimizer, torch.optim.Optimizer) and not isinstance(optimizer, DistributedOptimizer):
        optimizer = getattr(optimizer, "optimizer", None)
    return optimizer if isinstance(optimizer, DistributedOptimizer) else None


def without_accelerate(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Returns the optimizer inside the wrappers that Accelerate has left on it in an earlier training."""
    while type(optimizer).__name__ == "AcceleratedOptimizer":
        optimizer = vars(optimizer)["optimizer"]
    return optimizer


def check_accelerator(accelerator: Accelerator, num_ranks: int) -> None:
    """Raises UsageError if the accelerator shards the model, or sees fewer than `num_ranks` and is not meant to."""
    sharding = _SHARDING.get(accelerator.distributed_type.name)
    parallelism = getattr(accelerator, "parallelism_config", None)
    if sharding is None and parallelism is not None and parallelism.non_data_parallel_size > 1:
        sharding = "tensor or context parallelism"
    if sharding is not None:
        raise UsageError(
            f"the trainer uses {sharding}, but every rank must hold and train the whole model: "
            f"turn {sharding} off"
        )
    if accelerator.num_processes < num_ranks and accelerator not in with_own_data:
        seen = f"Accelerate sees {accelerator.num_processes} of {num_ranks} ranks"
        # An unusable GPU may be why Accelerate sees too few ranks, and it needs another remedy.
        if problem := gpus.driver_problem():
            raise UsageError(f"{seen}, because {problem}")
        raise UsageError(
            f"{seen}, so they would train on the same batches: call pushreduce.init() first, and on CPUs use "
            "Accelerator(cpu=True) or TrainingArguments(use_cpu=True)"
        )


@contextmanager
def hide_other_ranks() -> Iterator[None]:
    """Returns a context in which Accelerate sees one process, and Transformers does not warn of the unused ranks."""

    def is_wanted(record: logging.LogRecord) -> bool:
        return "process group is initialized, but" not in record.getMessage()

    logger = logging.getLogger("transformers.training_args")
    removed = {name: os.environ.pop(name) for name in _LAUNCHER_VARIABLES if name in os.environ}
    logger.addFilter(is_wanted)
    try:
        yield
    finally:
        logger.removeFilter(is_wanted)
        os.environ.update(removed)


def _check_when_preparing(original: Callable[..., Any], self: Any, *arguments: Any, **keywords: Any) -> Any:
    """Replaces `prepare` and `prepare_optimizer`, to check and adapt the accelerator for a `DistributedOptimizer`."""
    for argument in (*arguments, *keywords.values()):
        if (optimizer := distributed_optimizer_in(argument)) is not None:
            refuse_in_trainer(optimizer.state_keeper.worker)
            check_accelerator(self, optimizer.communicator.size)
    result = original(self, *arguments, **keywords)
    for wrapper in self._optimizers:
        if (optimizer := distributed_optimizer_in(wrapper)) is not None:
            # A script that calls `optimizer.prepare` too late then gets an explanation, and no AttributeError.
            # Accelerate's wrapper does not forward this method by itself.
            wrapper.prepare = optimizer.prepare
            _follow_divided_batches(self, optimizer)
    return result


def _follow_divided_batches(accelerator: Accelerator, optimizer: DistributedOptimizer) -> None:
    """Makes the accelerator's schedulers advance once per step, as on one machine, if the ranks divide each batch.

    Raises UsageError if the batches come from a prepared loader, but `optimizer` was created after Accelerate had
    wrapped the model or the plain optimizer.
    """
    if not optimizer.batches.are_divided:
        return
    for scheduler in accelerator._schedulers:
        scheduler.split_batches = True  # Otherwise it advances once for every rank.
    has_prepared_loader = isinstance(optimizer.batches.divider, EqualParts)
    if has_prepared_loader and _was_made_late(optimizer, accelerator):
        raise UsageError(
            "Accelerate has prepared the model or the optimizer for batches of its own: make the "
            "DistributedOptimizer and call its prepare() before accelerator.prepare()"
        )


def _was_made_late(optimizer: DistributedOptimizer, accelerator: Accelerator) -> bool:
    """Returns whether Accelerate had wrapped the model or the plain optimizer before `optimizer` was created."""
    model = optimizer.algorithm.model
    # If the optimizer exists first, the model's wrapper is a `PassiveDDP`, which averages no gradients.
    has_active_ddp = isinstance(model, DistributedDataParallel) and not isinstance(model, PassiveDDP)
    return has_active_ddp or optimizer.wrapped in accelerator._optimizers


def _prepare_one(
    original: Callable[..., Any], self: Any, item: Any, first_pass: bool = False, device_placement: Any = None
) -> Any:
    """Replaces `Accelerator._prepare_one`, which would overlook a prepared loader because it is not a `DataLoader`."""
    if isinstance(item, PreparedLoader):
        return self.prepare_data_loader(item, device_placement)
    return original(self, item, first_pass, device_placement)


def _skip_first_batches(original: Callable[..., Any], dataloader: Any, num_batches: int = 0) -> Any:
    """Replaces `skip_first_batches`, so that a resumed loader still yields only this rank's part of each batch."""
    if isinstance(dataloader, PreparedLoader):
        raise UsageError(
            "skip_first_batches() would give every rank the whole batches: pass the loader through "
            "accelerator.prepare() first"
        )
    if isinstance(dataloader, AcceleratedLoader):
        return dataloader.without_first(num_batches)
    return original(dataloader, num_batches)


def _gather_parts(original: Callable[..., Any], self: Any, tensor: Any) -> Any:
    """Replaces `Accelerator.gather`, so that the tensors may differ in length while the ranks divide each batch."""
    loader = self.gradient_state.active_dataloader
    return loader.gather(tensor) if isinstance(loader, AcceleratedLoader) else original(self, tensor)


def _prepare_loader(
    original: Callable[..., Any],
    self: Any,
    data_loader: Any,
    device_placement: bool | None = None,
    *arguments: Any,
    **keywords: Any,
) -> Any:
    """Replaces `Accelerator.prepare_data_loader`, so that Accelerate never shards data that is divided already.

    A prepared loader becomes an `AcceleratedLoader`. A loader with a `DividedBatchSampler` is refused, and so is one
    with a `SharedBatchSampler` if Accelerate sees several processes, because both samplers yield only this
    rank's data. A refusal raises UsageError. Any other loader is left to Accelerate.
    """
    if isinstance(data_loader, PreparedLoader):
        data_loader = AcceleratedLoader(data_loader, self, device_placement)
        self._dataloaders.append(data_loader)
    if isinstance(data_loader, AcceleratedLoader):
        return data_loader
    samplers = (getattr(data_loader, name, None) for name in ("batch_sampler", "sampler"))
    refused = (DividedBatchSampler, SharedBatchSampler) if self.num_processes > 1 else DividedBatchSampler
    refused_names = [type(sampler).__name__ for sampler in samplers if isinstance(sampler, refused)]
    if refused_names:
        raise UsageError(
            f"Accelerate would shard the parts of a {refused_names[0]} again: leave that loader, the optimizer and its "
            "scheduler out of prepare(), and move the batches to the device yourself"
        )
    return original(self, data_loader, device_placement, *arguments, **keywords)


def _check_in_backward(original: Callable[..., Any], self: Any, *arguments: Any, **keywords: Any) -> Any:
    """Replaces `Accelerator.backward`, to check and adapt the accelerator for the open `DistributedOptimizer`s.

    This covers an optimizer that the script wraps after `prepare()`, which the accelerator therefore never sees. An
    accelerator is matched to an optimizer by its models, and one without a prepared model is matched to all of them.
    """
    if (set_up := _set_up_of(self)) != _checked.get(self):
        for optimizer in _open_optimizers():
            refuse_in_trainer(optimizer.state_keeper.worker)
            if not self._models or _trains_a_model_of(optimizer, self):
                check_accelerator(self, optimizer.communicator.size)
                _follow_divided_batches(self, optimizer)
        _checked[self] = set_up
    return original(self, *arguments, **keywords)


def _set_up_of(accelerator: Accelerator) -> list[object]:
    """Returns weak references to what the accelerator has prepared, and to each optimizer's divider of batches."""
    dividers = [optimizer.batches.divider for optimizer in _open_optimizers()]
    return [*map(ref, [*accelerator._models, *accelerator._optimizers, *accelerator._schedulers, *dividers])]


def _clip_with_torch(
    original: Callable[..., Any],
    self: Any,
    parameters: Iterable[torch.Tensor],
    max_norm: float,
    norm_type: Any = 2,
) -> Any:
    """Replaces `Accelerator.clip_grad_norm_`, to clip with torch's function if a `DistributedOptimizer` trains a model.

    `optimizer/guards/clipping.py` intercepts that function, so that the mean gradient can be clipped later. A call with
    an infinite `max_norm` clips nothing, and is left to Accelerate.
    """
    if math.isfinite(max_norm) and any(
        _trains_a_model_of(optimizer, self) for optimizer in _open_optimizers()
    ):
        self.unscale_gradients()
        return torch.nn.utils.clip_grad_norm_(parameters, max_norm, norm_type)
    return original(self, parameters, max_norm, norm_type)


def _stay_alone_if_told(original: Callable[..., Any], self: Any, *arguments: Any, **keywords: Any) -> Any:
    """Replaces `PartialState._prepare_backend`, so that a script can hide the other ranks by removing MPI's variables.

    Accelerate would still find the ranks through torchrun's variables, which `pushreduce.init()` sets.
    """
    # `LAUNCHER_SIZES` names those of MPI's variables for the number of ranks that this process had at first.
    were_all_removed = trainers.LAUNCHER_SIZES and trainers.LAUNCHER_SIZES.isdisjoint(os.environ)
    if were_all_removed:
        return None, DistributedType.NO  # These are the backend and the distributed type of a single process.
    return original(self, *arguments, **keywords)


def _count_local_processes(original: Callable[..., None], self: Any) -> None:
    """Replaces `PartialState.set_device`, to set `local_process_index` to this rank's index on its host afterwards.

    Accelerate reads that index from `LOCAL_RANK`, which is the index of a GPU under `pushreduce run` (`has_agent`).
    With the correction, each host has exactly one local main process.
    """
    original(self)
    if has_agent() and process.is_initialised() and self.num_processes > 1:
        self.local_process_index = process.local_rank()


def _wrap_on_own_gpu(original: Callable[..., Any], self: Any, *arguments: Any, **keywords: Any) -> Any:
    """Replaces `Accelerator.prepare_model`, so that DDP gets the index of this rank's GPU as its device."""
    # Accelerate would pass `local_process_index`, which may be wrong if the process sees only one GPU.
    if self.device.type != "cuda" or self.device.index is None:
        return original(self, *arguments, **keywords)
    with overriding(self.state, local_process_index=self.device.index):
        return original(self, *arguments, **keywords)


def _open_optimizers() -> list[DistributedOptimizer]:
    """Returns the `DistributedOptimizer`s of this process that have not been closed."""
    return [
        optimizer
        for optimizer in trainers.optimizers
        if isinstance(optimizer, DistributedOptimizer) and not optimizer.is_closed
    ]


def _trains_a_model_of(optimizer: DistributedOptimizer, accelerator: Accelerator) -> bool:
    """Returns whether the optimizer has a parameter of any model that the accelerator has prepared."""
    trained = set(parameters_of(optimizer))
    return any(not trained.isdisjoint(model.parameters()) for model in accelerator._models)


patches.install("accelerate.accelerator:Accelerator.prepare", _check_when_preparing)
patches.install("accelerate.accelerator:Accelerator.prepare_optimizer", _check_when_preparing)
patches.install("accelerate.accelerator:Accelerator.prepare_data_loader", _prepare_loader)
patches.install("accelerate.accelerator:Accelerator._prepare_one", _prepare_one)
patches.install("accelerate.accelerator:Accelerator.gather", _gather_parts)
patches.install("accelerate.data_loader:skip_first_batches", _skip_first_batches)
patches.install("accelerate.accelerator:Accelerator.backward", _check_in_backward)
patches.install("accelerate.accelerator:Accelerator.clip_grad_norm_", _clip_with_torch)
patches.install("accelerate.state:PartialState._prepare_backend", _stay_alone_if_told)
patches.install("accelerate.state:PartialState.set_device", _count_local_processes)
patches.install("accelerate.accelerator:Accelerator.prepare_model", _wrap_on_own_gpu)
