"""Handles a `DistributedDataParallel` wrapper around a model that a `DistributedOptimizer` already synchronises.

Accelerate and Transformers add that wrapper automatically, and it would all-reduce the gradients in every step. A
wrapper that is created after the optimizer becomes passive and only calls the model. An earlier one causes a warning.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any, NoReturn, SupportsIndex
from weakref import WeakSet

import torch
from torch import nn
from torch.distributed.algorithms.join import JoinHook
from torch.nn.parallel import DistributedDataParallel

from pushreduce import patches, torch_private
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.rank_local import IGNORED
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.remedies import remedy
from pushreduce.communication.runtime import launch
from pushreduce.optimizer.guards.script_worker import ScriptWorker
from pushreduce.uncompiled import uncompiled

_synchronisers: WeakSet[ScriptWorker] = WeakSet()
"""The workers that synchronise some parameters instead of DDP."""
_divided_models: WeakSet[nn.Module] = WeakSet()
"""The models whose gradients a divided step averages instead of DDP."""
_wrappers: WeakSet[DistributedDataParallel] = WeakSet()


class PassiveDDP(DistributedDataParallel):
    """A wrapper that has the attributes of DDP, on which trainers rely, but has no reducer and sends nothing."""

    _has_new_forward = False
    """Whether a forward pass has run since `require_backward_grad_sync` was last set."""
    _forward_required_sync = True
    """The value of that flag in the last forward pass before it was set."""
    has_joined = False
    """Whether the script has used `join()` for uneven inputs, on any passive wrapper."""

    @property
    def only_accumulates(self) -> bool:
        """Whether `require_backward_grad_sync` is off, and was off in the forward pass, where DDP reads it."""
        if self.require_backward_grad_sync:
            return False
        return self._has_new_forward or not self._forward_required_sync

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "require_backward_grad_sync" and self._has_new_forward:
            self._forward_required_sync = self.require_backward_grad_sync
            self._has_new_forward = False
        super().__setattr__(name, value)

    def forward(self, *inputs: Any, **keywords: Any) -> Any:
        if torch.is_grad_enabled():
            # If the pass read `require_backward_grad_sync`, torch.compile would compile it again for each value.
            self._has_new_forward = True
        if launch.is_under_ddp() and not self.module.training:
            _before_evaluation(self.module)
        if self.device_ids:
            device = torch.device(self.device_type, self.device_ids[0])
            (inputs,), (keywords,) = torch_private.inputs_to_device(inputs, keywords, device, False)
        return self.module(*inputs, **keywords)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        with super().no_sync(), ExitStack() as stack:
            for synchroniser in _synchronisers_of(self.module):
                stack.enter_context(synchroniser.no_sync())
            yield

    @contextmanager
    def join(
        self,
        divide_by_initial_world_size: bool = True,
        enable: bool = True,
        throw_on_early_termination: bool = False,
    ) -> Iterator[None]:
        """Calls `finish()` at the end, so that a rank with fewer batches gets the others' last updates."""
        PassiveDDP.has_joined |= enable
        if enable and throw_on_early_termination:
            warnings.warn(
                "throw_on_early_termination has no effect, because ranks with more batches can train on: to stop "
                "together, give all ranks the same number of batches",
                stacklevel=3,
            )
        yield
        for synchroniser in sorted(
            _synchronisers_of(self.module), key=lambda synchroniser: synchroniser.algorithm.number
        ):
            if enable and not synchroniser.is_in_consensus:
                synchroniser.finish()

    def join_hook(self, **_: Any) -> JoinHook:
        """Returns an empty hook for torch's `Join`, which Accelerate uses. There are no all-reduces to shadow."""
        PassiveDDP.has_joined = True
        return JoinHook()

    def register_comm_hook(self, *_: Any, **__: Any) -> NoReturn:
        raise UsageError(
            f"DDP's communication hooks have no effect, because {_synchroniser()} does the communication: "
            + remedy("remove the hook, and use an algorithm's setting such as compression")
        )

    def _build_params_for_reducer(self) -> tuple[list[nn.Parameter], list[bool]]:
        """Returns one parameter, because DDP compares their shapes between ranks and crashes if there is none."""
        return [next(self.module.parameters())], [False]

    def _build_debug_param_to_name_mapping(self, *_: Any) -> dict[int, str]:
        return {}

    def _ddp_init_helper(self, *_: Any, **__: Any) -> None:
        """Checks the constructor's arguments. DDP would create its reducer here."""
        if self.mixed_precision is not None:
            raise UsageError("DDP's mixed_precision needs DDP's own all-reduce: use torch.autocast instead")
        self._update_process_group(self.process_group)
        self.parameters_to_ignore = set(getattr(self.module, IGNORED, ()))
        self._assign_modules_buffers()
        _wrappers.add(self)
        for synchroniser in _synchronisers_of(self.module):
            synchroniser.conventions.wrappers.add(self)

    def _update_process_group(self, new_process_group: Any) -> None:
        size = torch.distributed.get_world_size(new_process_group)
        if any(
            synchroniser.coordinator.communicator.size > size
            for synchroniser in _synchronisers_of(self.module)
        ):
            raise UsageError(
                f"DDP's process_group or device_mesh holds only some of the ranks over which {_synchroniser()} "
                "averages: remove that argument, or start a separate job for each group"
            )
        self.process_group = new_process_group

    def _register_buffer_comm_hook(self, *_: Any, **__: Any) -> NoReturn:
        raise UsageError(
            f"DDP's buffer hook would never run, because {_synchroniser()} does the communication: "
            + remedy(f"put the buffers in the model's {IGNORED}, and reduce them in your loop")
        )

    def _register_fused_optim(self, *_: Any, **__: Any) -> NoReturn:
        raise UsageError(
            "DDP's fused optimizer needs DDP's own all-reduce: "
            + remedy("remove it, and call step() of DistributedOptimizer")
        )

    def _get_ddp_logging_data(self) -> dict[str, Any]:
        return {}

    def _do_nothing(self, *_: Any, **__: Any) -> None:
        """Replaces the methods that only tune the reducer, or that would add all-reduces beside it."""

    _register_builtin_comm_hook = register_comm_hook
    _set_static_graph = _set_sparse_metadata = _set_ddp_runtime_logging_sample_rate = _do_nothing
    _register_delay_all_reduce_hook = _register_accum_grad_hook = _do_nothing
    _remove_autograd_hooks = _check_reducer_finalized = _do_nothing

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        """Lets a script under `--ddp` save or copy the wrapper that it has built, which needs no pushreduce."""
        if not launch.is_under_ddp():
            return super().__reduce_ex__(protocol)
        scripts_class = next(base for base in type(self).__mro__ if not issubclass(base, PassiveDDP))
        left_out = ("process_group", "reducer", "logger", "_forward_required_sync", "_has_new_forward")
        state = {name: value for name, value in vars(self).items() if name not in left_out}
        return object.__new__, (scripts_class,), state

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "process_group"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        nn.Module.__setstate__(self, state)


@cache
def watch_wrappers() -> None:
    """Installs a hook that inspects every later DDP wrapper when it registers its model."""

    def on_registration(parent: nn.Module, name: str, model: nn.Module | None) -> None:
        if name != "module" or model is None or not isinstance(parent, DistributedDataParallel):
            return
        # These include rank-local parameters, and those that have just been unfrozen.
        synchronisers = _synchronisers_of(model)
        models = [*_divided_models, *(synchroniser.conventions.model for synchroniser in synchronisers)]
        covered = {parameter for each in models for parameter in each.parameters()}
        if type(parent) is DistributedDataParallel and all(
            parameter in covered for parameter in model.parameters() if parameter.requires_grad
        ):
            parent.__class__ = PassiveDDP
            # The optimizer has broadcast them already.
            parent.parameters_to_ignore |= {
                name for name, _ in [*model.named_parameters(), *model.named_buffers()]
            }
        else:
            _wrappers.add(parent)
            if synchronisers:
                warnings.warn(
                    f"{type(parent).__name__} all-reduces gradients that {_synchroniser()} synchronises too, as it "
                    "is a subclass of DDP or has further parameters: "
                    + remedy("remove it, and give DistributedOptimizer all"),
                    stacklevel=4,
                )

    patches.at_undo(nn.modules.module.register_module_module_registration_hook(on_registration).remove)
    patches.at_undo(watch_wrappers.cache_clear)


def register(synchroniser: ScriptWorker, model: nn.Module) -> None:
    """Makes later DDP wrappers of the synchroniser's parameters passive, and warns if they have an active one."""
    watch_wrappers()
    _synchronisers.add(synchroniser)
    own = set(synchroniser.parameters)
    wrappers = [module for module in model.modules() if isinstance(module, DistributedDataParallel)]
    wrappers = [wrapper for wrapper in [*wrappers, *_wrappers] if not own.isdisjoint(wrapper.parameters())]
    synchroniser.conventions.wrappers.update(
        wrapper for wrapper in wrappers if isinstance(wrapper, PassiveDDP)
    )
    if not all(isinstance(wrapper, PassiveDDP) for wrapper in wrappers):
        warnings.warn(
            "the model is already wrapped in DistributedDataParallel, whose all-reduce in every step defeats the "
            f"purpose of {_synchroniser()}: remove DDP, or "
            + remedy("make the optimizer before accelerator.prepare()", if_unchanged="add --ddp"),
            stacklevel=4,
        )


def unregister(synchroniser: ScriptWorker) -> None:
    _synchronisers.discard(synchroniser)


def keep_wrappers_passive(model: nn.Module) -> None:
    """Makes later DDP wrappers of a divided step's model passive, and raises UsageError if it has an active one."""
    watch_wrappers()
    own = set(model.parameters())
    wrappers = [
        module for module in [*model.modules(), *_wrappers] if isinstance(module, DistributedDataParallel)
    ]
    if any(not isinstance(each, PassiveDDP) and not own.isdisjoint(each.parameters()) for each in wrappers):
        raise UsageError(
            "the model is wrapped in DistributedDataParallel, but a divided step averages the gradients itself: remove "
            "the wrapper"
        )
    _divided_models.add(model)


def release_wrappers(model: nn.Module) -> None:
    _divided_models.discard(model)


def _synchroniser() -> str:
    return remedy("DistributedOptimizer", if_unchanged="pushreduce")


@uncompiled
def _before_evaluation(model: nn.Module) -> None:
    for synchroniser in _synchronisers_of(model):
        if isinstance(synchroniser.algorithm, EarlyAverage):
            synchroniser.algorithm.before_evaluation()


def _synchronisers_of(model: nn.Module) -> list[ScriptWorker]:
    own = set(model.parameters())
    return [synchroniser for synchroniser in _synchronisers if not own.isdisjoint(synchroniser.parameters)]
