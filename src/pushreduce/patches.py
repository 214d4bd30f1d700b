"""Installs and undoes every replacement of another library's function. docs/patches.md gives the reason for each."""

from __future__ import annotations

import functools
import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

COLLECTIVES = (
    "all_reduce reduce broadcast all_gather all_gather_into_tensor all_gather_single gather scatter reduce_scatter "
    "reduce_scatter_tensor reduce_scatter_single all_to_all all_to_all_single barrier monitored_barrier"
).split()
"""The calls for objects are built from these. Some of the names exist only in some versions of torch."""

TARGETS = (
    "sys:exit",
    "peft.import_utils:is_torchao_available",
    "torch.autograd:backward",
    "torch.cuda:set_device",
    "torch.nn:Module.load_state_dict",
    "torch.nn.utils:clip_grad_norm_",
    "torch.optim:Optimizer.state_dict",
    "torch.optim:Optimizer.load_state_dict",
    "torch.distributed.checkpoint.state_dict:_init_optim_state",
    "torch.distributed.checkpoint.state_dict:_get_optim_state_dict",
    "torch.distributed.checkpoint.state_dict:_load_optim_state_dict",
    "torch.distributed.checkpoint:async_save",
    "torch.distributed.checkpoint.default_planner:DefaultSavePlanner.set_up_planner",
    "torch.distributed.checkpoint.default_planner:DefaultLoadPlanner.set_up_planner",
    "torch.distributed:init_process_group",
    "torch.distributed:new_group",
    "torch.distributed.distributed_c10d:_new_process_group_helper",
    "torch.distributed.distributed_c10d:_object_to_tensor",
    "torch.distributed.distributed_c10d:_tensor_to_object",
    *(f"torch.distributed:{name}" for name in COLLECTIVES),
    "accelerate.accelerator:Accelerator.prepare",
    "accelerate.accelerator:Accelerator.prepare_optimizer",
    "accelerate.accelerator:Accelerator.prepare_data_loader",
    "accelerate.accelerator:Accelerator.backward",
    "accelerate.accelerator:Accelerator.clip_grad_norm_",
    "accelerate.accelerator:Accelerator.gather",
    "accelerate.accelerator:Accelerator._prepare_one",
    "accelerate.data_loader:skip_first_batches",
    "accelerate.state:PartialState._prepare_backend",
    "accelerate.state:PartialState.set_device",
    "accelerate.accelerator:Accelerator.prepare_model",
    "transformers.trainer:Trainer.train",
    "transformers.trainer_callback:CallbackHandler.on_train_begin",
    "transformers.trainer:Trainer.init_hf_repo",
    "transformers.trainer:Trainer.push_to_hub",
    "transformers.trainer:Trainer._push_from_checkpoint",
    "transformers.utils.hub:PushToHubMixin.push_to_hub",
    "huggingface_hub.hf_api:HfApi.create_commit",
    "huggingface_hub.hf_api:HfApi.upload_folder",
    "lightning.pytorch.trainer.trainer:Trainer.__init__",
)
"""The only functions that may be replaced. A test checks that the manual lists them all."""

_installed: dict[str, Callable[..., Any]] = {}
_undoers: list[Callable[[], object]] = []


def install(
    target: str, replacement: Callable[..., Any], *, in_all_modules: bool = True, layer: str = ""
) -> None:
    """Makes calls of `target` go to `replacement(original, *arguments)`. A second call for a target does nothing.

    Args:
        in_all_modules: whether to replace the names under which other modules have imported a function. That search
            touches every module's objects, so a forked rank ends up with its own copy of 100 MB of them.
        layer: a name under which the replacement goes around another one of the same target.
    """
    assert target in TARGETS, f"add {target} to TARGETS and to docs/patches.md"
    key = target + layer
    if key in _installed:
        return
    original = resolve_name(target)

    @functools.wraps(original)
    def patched(*arguments: Any, **keywords: Any) -> Any:
        # Another library may have kept or wrapped a patch that has since been undone.
        if _installed.get(key) is not patched:
            return original(*arguments, **keywords)
        return replacement(original, *arguments, **keywords)

    _installed[key] = patched
    _rebind(target, original, patched, in_all_modules)
    at_undo(lambda: _rebind(target, patched, original, in_all_modules))


def after_import(name: str, action: Callable[[], object]) -> None:
    """Runs `action` once the named module has been imported, which may be now or never."""
    if name in sys.modules:
        action()
        return
    finder = _AfterImport(name, action)
    sys.meta_path.insert(0, finder)
    at_undo(lambda: sys.meta_path.remove(finder) if finder in sys.meta_path else None)


class _AfterImport:
    """An entry of `sys.meta_path` that leaves the search to the others."""

    def __init__(self, name: str, action: Callable[[], object]) -> None:
        self._name = name
        self._action = action
        self._is_searching = False

    def find_spec(self, name: str, path: Sequence[str] | None, target: Any = None) -> ModuleSpec | None:
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_searching = False
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:  # A loader may serve many modules.
                self._action()

        spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


def at_undo(action: Callable[[], object]) -> None:
    """Registers an action that `undo_all` runs, such as the removal of a global hook."""
    _undoers.append(action)


def undo_all() -> None:
    """Returns the other libraries to their own behaviour. It runs when the ranks shut down."""
    _installed.clear()
    while _undoers:
        _undoers.pop()()


def _rebind(target: str, old: Callable[..., Any], new: Callable[..., Any], in_all_modules: bool) -> None:
    """Rebinds a method in its class, and a function in all modules, under whichever name they have imported it."""
    module, _, path = target.partition(":")
    class_name = path.rpartition(".")[0]
    is_searched = in_all_modules and not class_name
    for owner in list(sys.modules.values()) if is_searched else [resolve_name(f"{module}:{class_name}")]:
        for name, value in getattr(owner, "__dict__", {}).copy().items():
            if value is old:
                setattr(owner, name, new)
