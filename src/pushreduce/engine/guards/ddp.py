"""Handles a `DistributedDataParallel` wrapper around a model that a `DistributedOptimizer` already synchronises.

Accelerate and Transformers add that wrapper automatically, and it would all-reduce the gradients in every step. A
wrapper that is created after the optimizer becomes passive and only calls the model. An earlier one causes a warning.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache
from typing import Any, NoReturn, Protocol
from weakref import WeakSet

import torch
from torch import nn
from torch.distributed.algorithms.join import JoinHook
from torch.nn.parallel import DistributedDataParallel

from pushreduce import patches, torch_private
from pushreduce.communication.interface.errors import UsageError


class Synchroniser(Protocol):
    """An object that synchronises some parameters instead of DDP."""

    @property
    def parameters(self) -> list[nn.Parameter]: ...

    def no_sync(self) -> AbstractContextManager[None]: ...


_synchronisers: WeakSet[Synchroniser] = WeakSet()
_active_wrappers: WeakSet[DistributedDataParallel] = WeakSet()


class PassiveDDP(DistributedDataParallel):
    """A wrapper that has the attributes of DDP, on which trainers rely, but has no reducer and sends nothing."""

    def forward(self, *inputs: Any, **keywords: Any) -> Any:
        if self.device_ids:
            device = torch.device(self.device_type, self.device_ids[0])
            (inputs,), (keywords,) = torch_private.inputs_to_device(inputs, keywords, device, False)
        return self.module(*inputs, **keywords)

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        with ExitStack() as stack:
            for synchroniser in _synchronisers_of(self.module):
                stack.enter_context(synchroniser.no_sync())
            yield

    @contextmanager
    def join(self, *_: Any, **__: Any) -> Iterator[None]:
        """Does nothing, because ranks may always take different numbers of steps."""
        yield

    def join_hook(self, **_: Any) -> JoinHook:
        """Returns an empty hook for torch's `Join`, which Accelerate uses. There are no all-reduces to shadow."""
        return JoinHook()

    def register_comm_hook(self, *_: Any, **__: Any) -> NoReturn:
        raise UsageError(
            "DDP's communication hooks have no effect, because DistributedOptimizer does the communication: remove "
            "the hook, and use an algorithm's setting such as compression"
        )

    def _build_params_for_reducer(self) -> tuple[list[nn.Parameter], list[bool]]:
        """Returns one parameter, because DDP compares their shapes between ranks and crashes if there is none."""
        return [next(self.module.parameters())], [False]

    def _build_debug_param_to_name_mapping(self, *_: Any) -> dict[int, str]:
        return {}

    def _ddp_init_helper(self, *_: Any, **__: Any) -> None:
        """Does nothing. DDP would create its reducer here."""

    def _set_static_graph(self) -> None:
        """Does nothing, because the setting affects only the reducer."""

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
        synchronised = {each for synchroniser in _synchronisers for each in synchroniser.parameters}
        if type(parent) is DistributedDataParallel and all(
            each in synchronised for each in model.parameters() if each.requires_grad
        ):
            parent.__class__ = PassiveDDP
            # The optimizer has broadcast them already.
            parent.parameters_to_ignore |= {
                name for name, _ in [*model.named_parameters(), *model.named_buffers()]
            }
        else:
            _active_wrappers.add(parent)

    patches.at_undo(nn.modules.module.register_module_module_registration_hook(on_registration).remove)
    patches.at_undo(watch_wrappers.cache_clear)


def register(synchroniser: Synchroniser, model: nn.Module) -> None:
    """Makes later DDP wrappers of the synchroniser's parameters passive, and warns if they have an active one."""
    watch_wrappers()
    _synchronisers.add(synchroniser)
    own = set(synchroniser.parameters)
    wrappers = [each for each in model.modules() if isinstance(each, DistributedDataParallel)]
    if any(
        not isinstance(wrapper, PassiveDDP) and not own.isdisjoint(wrapper.parameters())
        for wrapper in [*wrappers, *_active_wrappers]
    ):
        warnings.warn(
            "the model is already wrapped in DistributedDataParallel, whose all-reduce in every step defeats the "
            "purpose of DistributedOptimizer: remove DDP, or make the optimizer before accelerator.prepare()",
            stacklevel=4,
        )


def unregister(synchroniser: Synchroniser) -> None:
    _synchronisers.discard(synchroniser)


def _synchronisers_of(model: nn.Module) -> list[Synchroniser]:
    own = set(model.parameters())
    return [each for each in _synchronisers if not own.isdisjoint(each.parameters)]
