"""Compresses the gradients of a sharded model, or of a trainer, whose wrapper exists only while that trains."""

from __future__ import annotations

from functools import partial
from importlib import import_module
from typing import Any, Literal

import torch.distributed as dist
from torch.nn import Module
from torch.nn.parallel import DistributedDataParallel

from pushreduce import torch_private
from pushreduce.algorithms.worker.sharding import is_sharded, sharded_models
from pushreduce.algorithms.worker.sharding.shard_averager import ShardAverager
from pushreduce.algorithms.worker.sharding.sharded_models import Sharding
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime import launch
from pushreduce.gradients.hooks.compression_hook import CompressionState, compression_hook
from pushreduce.optimizer.collectives.group_calls import GroupCalls

_LIGHTNING_PACKAGES = {"lightning": "lightning.pytorch", "pytorch_lightning": "pytorch_lightning"}


def compress_gradients(trainer: Any, bits: int | Literal["auto"] = "auto") -> CompressionState:
    """Compresses the gradients of a `Trainer` of Transformers or Lightning, or of a model that FSDP2 has replicated.

    Call it on all ranks, before training. A trainer must use DDP, or FSDP2 with hybrid sharding. A model must be the
    outermost module to which `fully_shard` with a two-dimensional mesh, or `replicate`, has been applied.

    It has no effect in a single process, or where pushreduce itself averages the trainer's gradients.

    Args:
        bits: See `CompressionState`.

    Returns:
        The hook's state, whose figures can be logged.

    Raises:
        ValueError: If `trainer` is no such trainer or model. Training raises it if the ranks have no replicas.
    """
    state = CompressionState(bits)
    packages = {
        kind.__module__.partition(".")[0] for kind in type(trainer).__mro__ if kind.__name__ == "Trainer"
    }
    if isinstance(trainer, Module) and is_sharded(trainer):
        _register_sharded(state, trainer)
    elif "transformers" in packages:
        from transformers import TrainerCallback

        class CompressionCallback(TrainerCallback):
            def on_train_begin(self, *_: Any, **__: Any) -> None:
                _register(state, trainer.model_wrapped)

        trainer.add_callback(CompressionCallback())
    elif lightning := packages & _LIGHTNING_PACKAGES.keys():
        callbacks = import_module(f"{_LIGHTNING_PACKAGES[lightning.pop()]}.callbacks")
        trainer.callbacks.append(
            callbacks.LambdaCallback(on_train_start=partial(_register_in_lightning, state))
        )
    else:
        raise UsageError(
            f"compress_gradients has been given a {type(trainer).__name__}: pass a Trainer of Transformers or "
            "Lightning or a model after fully_shard, or register compression_hook on the DDP wrapper yourself"
        )
    return state


def _register_in_lightning(state: CompressionState, trainer: Any, _module: Any) -> None:
    _register(state, trainer.strategy.model)


def _register_sharded(state: CompressionState, model: Module) -> None:
    has_averager = False

    def new_averager(sharding: Sharding) -> ShardAverager | None:
        nonlocal has_averager
        if has_averager:
            raise UsageError(
                "compress_gradients needs one sharded model, but the script calls its parts one by one: give the whole "
                "model to fully_shard last and call that, or give each part to compress_gradients"
            )
        has_averager = True
        return state._average_shards(sharding)

    if dist.get_world_size() > 1:
        sharded_models.average_one(model, new_averager)


def _register(state: CompressionState, model: Any) -> None:
    if is_sharded(model):
        _register_sharded(state, model)
        return
    # torch.compile may have put a module of its own around the wrapper.
    wrapper = next((each for each in model.modules() if isinstance(each, DistributedDataParallel)), None)
    if wrapper is not None:
        state.process_group = wrapper.process_group
        if not (states := torch_private.states_of_hook(wrapper, compression_hook)):
            wrapper.register_comm_hook(state, compression_hook)
        elif states != [state]:
            raise UsageError(
                "the trainer has been given compression_hook twice: call compress_gradients once"
            )
        return
    is_ours = (launch.has_agent() or isinstance(dist.group.WORLD, GroupCalls)) and not launch.is_under_ddp()
    if dist.is_initialized() and dist.get_world_size() > 1 and not is_ours:
        raise UsageError(
            f"compress_gradients needs DDP, but the trainer has left its {type(model).__name__} without that wrapper: "
            "use DDP or FSDP2 instead of FSDP1 or DeepSpeed, and in Transformers replace an evaluate() before "
            "train() with eval_on_start=True"
        )
