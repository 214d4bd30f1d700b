"""Replaces torch's functions in a script under `--ddp`.

The rest of pushreduce is imported only when they are called.

Most replacements pass the call on to this rank's `Training`. It follows the script's DDP wrappers and
optimizers, and gives the wrappers a communication hook or lets an algorithm take over the averaging from DDP.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import cache, partial, wraps
from typing import TYPE_CHECKING, Any

from pushreduce import patches
from pushreduce.run.ddp.checkpoints import Checkpoints
from pushreduce.run.ddp.request import RankRequest, this_request

if TYPE_CHECKING:
    from torch.optim import Optimizer

    from pushreduce.run.ddp.training import Training

_MARK = "passes_through_pushreduce"
"""The name of the attribute that marks a `step` as wrapped, so that it is not wrapped twice."""


def install() -> None:
    """Arranges for torch's functions to be replaced as soon as the script imports torch."""
    patches.after_import("torch", _Hooks(this_request()).install)
    patches.after_import("accelerate.state", _select_cpus_in_accelerate)
    target = "accelerate.accelerator:Accelerator.prepare_model"
    patch = partial(patches.install, target, _prepare_model, in_all_modules=False, layer="ddp")
    patches.after_import("accelerate.accelerator", patch)


class _Hooks:
    """The replacements for torch's functions. Each receives the replaced function as `original`."""

    def __init__(self, request: RankRequest) -> None:
        self._request = request
        self._checkpoints = Checkpoints()
        self._training = cache(partial(_new_training, request, self._checkpoints))
        """A function that returns this rank's `Training`, which it imports and creates at its first call."""

    def install(self) -> None:
        replacements: dict[str, Callable[..., Any]] = {
            "torch.distributed:init_process_group": self._init_process_group,
            "torch.distributed:destroy_process_group": self._destroy_process_group,
            "torch.nn.parallel:DistributedDataParallel.__init__": self._new_wrapper,
            "torch.nn.parallel:DistributedDataParallel._lazy_init": self._first_forward,
            "torch.nn.parallel:DistributedDataParallel.join_hook": _join_hook,
            "torch.nn.parallel:DistributedDataParallel.__getstate__": _state_of_wrapper,
            "torch.optim:Optimizer.__init__": self._new_optimizer,
            "torch.optim:Optimizer.load_state_dict": self._load_state_dict,
            "torch.autograd:backward": self._backward,
        }
        for target, replacement in replacements.items():
            # Modules such as torch's `device_mesh` may have imported these two functions by name already.
            is_reexported = target.startswith("torch.distributed:")
            # With its own layer, a replacement coexists with pushreduce's other ones of the same function.
            patches.install(target, replacement, in_all_modules=is_reexported, layer="ddp")
        patches.install("torch.distributed:_register_comm_hook", self._register_hook, in_all_modules=False)
        # The script may keep a reference to this function long before an algorithm takes over.
        patches.install("torch.nn.utils:clip_grad_norm_", _clip)
        self._checkpoints.watch()
        patches.after_import("torch.distributed.fsdp", self._watch_sharded_models)

    def _watch_sharded_models(self) -> None:
        from pushreduce.algorithms.worker.sharding import sharded_models

        sharded_models.average_all(
            lambda sharding: self._training().default_hooks.averager_of_shards(sharding)
        )

    def _init_process_group(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        """Connects the ranks, and starts a process group among them."""
        from pushreduce.run.ddp import connection

        connection.start(self._request, original, arguments, keywords)

    def _destroy_process_group(self, original: Callable[..., None], group: Any = None) -> None:
        """Destroys a process group. If it is the default one, the algorithms finish first."""
        if group in (None, sys.modules["torch.distributed"].group.WORLD):
            self._training().finish()
        original(group)

    def _new_wrapper(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        """Constructs a DDP wrapper, which is the first argument, and records it for a later takeover."""
        self._training().build_wrapper(original, *arguments, **keywords)

    def _first_forward(self, original: Callable[..., None], wrapper: Any) -> None:
        """Completes a DDP wrapper in its first forward pass, after which DDP adds no hook of its own."""
        original(wrapper)
        self._training().before_first_forward(wrapper)

    def _register_hook(self, original: Callable[..., None], reducer: Any, state: Any, hook: Any) -> None:
        """Registers a script's communication hook, even if the reducer has pushreduce's. It takes only one."""
        if not self._training().default_hooks.give_way(reducer, state, hook):
            original(reducer, state, hook)

    def _new_optimizer(
        self, original: Callable[..., None], optimizer: Optimizer, *arguments: Any, **keywords: Any
    ) -> None:
        """Constructs an optimizer, and makes the `step` of its class call `Training.step`.

        That must happen now, before a scheduler or Accelerate can keep a reference to the original `step`.
        """
        original(optimizer, *arguments, **keywords)
        optimizer_class: Any = type(optimizer)
        plain_step = optimizer_class.step
        if optimizer_class.__module__.startswith("pushreduce.") or hasattr(plain_step, _MARK):
            return

        @wraps(plain_step)
        def step(optimizer: Optimizer, *arguments: Any, **keywords: Any) -> Any:
            return self._training().step(plain_step, optimizer, *arguments, **keywords)

        setattr(step, _MARK, True)
        optimizer_class.step = step

    def _load_state_dict(
        self, original: Callable[..., Any], optimizer: Optimizer, *arguments: Any, **keywords: Any
    ) -> Any:
        """Loads an optimizer's state, and reports that, so that the ranks can compare where they resume."""
        result = original(optimizer, *arguments, **keywords)
        self._training().after_loading(optimizer)
        return result

    def _backward(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Runs a backward pass, which the `Training` counts and times."""
        return self._training().backward(original, *arguments, **keywords)


def _join_hook(original: Callable[..., Any], wrapper: Any, **keywords: Any) -> Any:
    """Completes a wrapper before it joins, because a rank without batches averages without any forward pass."""
    from pushreduce import torch_private

    torch_private.prepare_first_forward(wrapper)
    return original(wrapper, **keywords)


def _state_of_wrapper(original: Callable[..., dict[str, Any]], wrapper: Any) -> dict[str, Any]:
    """Returns the state of a wrapper whose copy gets the hook anew, because DDP copies no hook."""
    from pushreduce import torch_private

    return torch_private.before_first_forward(original(wrapper))


def _clip(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    """Clips as `DeferredClipping` does. Until its module has been imported, no algorithm can need that."""
    clipping = sys.modules.get("pushreduce.optimizer.guards.clipping")
    if clipping is None:
        return original(*arguments, **keywords)
    return clipping.clip_later(original, *arguments, **keywords)


def _new_training(request: RankRequest, checkpoints: Checkpoints) -> Training:
    from pushreduce.run.ddp.training import Training

    return Training(request, checkpoints)


def _prepare_model(
    original: Callable[..., Any],
    accelerator: Any,
    model: Any,
    device_placement: bool | None = None,
    evaluation_mode: bool = False,
) -> Any:
    """Prepares a model in Accelerate, and leaves one that is only evaluated to be prepared again for training.

    Accelerate would otherwise never give it a DDP wrapper. After `evaluate()`, a trainer's ranks would train apart.
    """
    was_prepared = getattr(model, "_is_accelerate_prepared", False)
    prepared = original(accelerator, model, device_placement, evaluation_mode)
    if evaluation_mode and not was_prepared:
        model._is_accelerate_prepared = False
    return prepared


def _select_cpus_in_accelerate() -> None:
    """Tells Accelerate to use the CPU on a host without GPUs. Otherwise Accelerate would ignore the other ranks."""
    torch = sys.modules["torch"]
    # Unlike `is_available`, counting does not start CUDA, which would read CUDA_VISIBLE_DEVICES for good.
    has_gpu = torch.cuda.device_count() or (torch.version.cuda is None and torch.accelerator.is_available())
    if not has_gpu:
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")
