"""Installs and undoes every replacement of another library's function."""

from __future__ import annotations

import functools
import importlib.util
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from pkgutil import resolve_name
from types import FunctionType, ModuleType
from typing import Any, Literal

COLLECTIVES = (
    "all_reduce reduce broadcast all_gather all_gather_into_tensor all_gather_single gather scatter reduce_scatter "
    "reduce_scatter_tensor reduce_scatter_single all_to_all all_to_all_single barrier monitored_barrier"
).split()
"""The names of the collectives of `torch.distributed` that may be patched.

The calls for objects are built from these. Some of the names exist only in some versions of torch.
"""
OBJECT_COLLECTIVES = ("broadcast_object_list", "all_gather_object", "gather_object", "scatter_object_list")
"""The names of the collectives of `torch.distributed` that send objects."""
FSDP_PACKAGE = "fsdp._fully_shard"
"""The package of `torch.distributed` with FSDP2."""
FUNCTIONAL_MODULE = "_functional_collectives"
"""The module of `torch.distributed` with the collectives that return their results."""
FUNCTIONAL_GATHERS = ("all_gather_single", "all_gather_tensor", "all_gather_tensor_autograd")
"""The names that the functional form of an all-gather has in different versions of torch."""

TARGETS = (
    # When the ranks connect, and under `run`: Python does not pass the exit code to exit handlers.
    "sys:exit",
    # In the built-in LoRA: beside an old torchao, peft 0.19 and 0.20 refuse models that do not use it.
    "peft.import_utils:is_torchao_available",
    # On the other hosts of `run --ssh`, until the process ends: these write files without an audit event.
    "safetensors:serialize_file",
    "pyarrow.parquet.core:ParquetWriter.__init__",
    "h5py:File.__init__",
    "torch.serialization:_open_zipfile_writer_file.__init__",
    "torch.jit:RecursiveScriptModule.save",
    "torch.jit:ScriptModule.save",
    "torch.export:save",
    # Under `run`: hosts compare their checkpoints. With `--ddp`, `load` also translates other hosts' paths.
    "torch:load",
    "torch:save",
    "safetensors.torch:load_file",
    # In the shared directory of `run --ddp`: it maps a file without an audit event or a notification.
    "torch:from_file",
    # A dealt part of a batch counts once it has had a pass. `run` also times DDP, and notices lone training.
    "torch.autograd:backward",
    # A `DividedBatchSampler` must know which of the batches that a loader has prefetched the script has got.
    "torch.utils.data:DataLoader.__iter__",
    # Under `run`: a script passes its local rank, but sees only its own GPU.
    "torch.cuda:set_device",
    # The algorithm must restart from loaded weights, or compare them. Torch's hooks would end up in pickled models.
    "torch.nn:Module.load_state_dict",
    # Under `run --ddp`, and for the norm wherever gradients are averaged in `step()`: these must clip the mean.
    "torch.nn.utils:clip_grad_norm_",
    "torch.nn.utils:clip_grad_value_",
    # Under `run --ddp`: a wrapper skips weights that all hosts have, and gets our hook unless the script has one.
    "torch.nn.parallel:DistributedDataParallel.__init__",
    "torch.nn.parallel:DistributedDataParallel._lazy_init",
    "torch.nn.parallel:DistributedDataParallel.join_hook",
    "torch.nn.parallel:DistributedDataParallel.__getstate__",
    "torch.distributed:_register_comm_hook",
    # Under `run --ddp`, and after `compress_gradients`: FSDP2's own hooks could not overlap an average with the pass.
    f"torch.distributed.{FSDP_PACKAGE}._fsdp_param_group:foreach_reduce",
    f"torch.distributed.{FSDP_PACKAGE}._fsdp_state:FSDPState._lazy_init",
    f"torch.distributed.{FSDP_PACKAGE}._fsdp_state:FSDPState._root_post_backward_final_callback",
    f"torch.distributed.{FSDP_PACKAGE}._fsdp_state:FSDPState.finalize_backward",
    # Under `run --ddp`, beside pushreduce's process group: a group within one host is torch's own.
    "torch.distributed.distributed_c10d:_new_group_with_tag",
    # Under `run --ddp`: the script's optimizer runs a named algorithm. Its `step` stays wrapped until the end.
    "torch.optim:Optimizer.__init__",
    # A plain optimizer and `torch.distributed.checkpoint` would drop the algorithm's state, or mix the ranks' tensors.
    "torch.optim:Optimizer.state_dict",
    "torch.optim:Optimizer.load_state_dict",
    "torch.distributed.checkpoint.state_dict:_init_optim_state",
    "torch.distributed.checkpoint.state_dict:_get_optim_state_dict",
    "torch.distributed.checkpoint.state_dict:_load_optim_state_dict",
    "torch.distributed.checkpoint.default_planner:DefaultSavePlanner.set_up_planner",
    "torch.distributed.checkpoint.default_planner:DefaultLoadPlanner.set_up_planner",
    # Its collective calls must not overlap with steps, so it warns and waits for the write, unless `no_dist=True`.
    "torch.distributed.checkpoint:async_save",
    # A default group exists after `init()`. `run --ddp` connects the ranks at any address, and drains them at the end.
    "torch.distributed:init_process_group",
    "torch.distributed:destroy_process_group",
    # In pushreduce's process group: timeouts and `join()` would not work.
    "torch.distributed:Work.wait",
    "torch.distributed:Reducer._set_forward_pass_work_handle",
    # A script's NCCL group could deadlock with ours. `run --ddp` notes its sockets, to end a wait for a lost host.
    "torch.distributed.distributed_c10d:_new_process_group_helper",
    # Under `run --ddp`: longer timeouts must count, and gloo must use the job's address.
    "torch.distributed.distributed_c10d:set_timeout",
    "torch.distributed.distributed_c10d:_set_pg_timeout",
    "torch.distributed:ProcessGroupGloo.__init__",
    # Under `run`: calls such as `all_gather_object` would unpickle another host's bytes.
    "torch.distributed.distributed_c10d:_object_to_tensor",
    "torch.distributed.distributed_c10d:_tensor_to_object",
    # On a script's own group, ranks meet first, because one that waits inside gloo or NCCL cannot serve the others.
    # `run` raises a refused object's error on all ranks. `--ddp` also waits for shared files, and watches the calls.
    "torch.distributed:send",
    "torch.distributed:isend",
    "torch.distributed:_broadcast_coalesced",
    *(f"torch.distributed:{name}" for name in (*COLLECTIVES, *OBJECT_COLLECTIVES)),
    *(f"torch.distributed.{FUNCTIONAL_MODULE}:{name}" for name in FUNCTIONAL_GATHERS),
    # These refuse sharded models and batches that all ranks repeat, and support divided batches and clipping.
    "accelerate.accelerator:Accelerator.prepare",
    "accelerate.accelerator:Accelerator.prepare_optimizer",
    "accelerate.accelerator:Accelerator.prepare_data_loader",
    "accelerate.accelerator:Accelerator.backward",
    "accelerate.accelerator:Accelerator.clip_grad_norm_",
    "accelerate.accelerator:Accelerator.gather",
    "accelerate.accelerator:Accelerator._prepare_one",
    "accelerate.data_loader:skip_first_batches",
    # A script without MPI's variables must see one process. Under `run`, a process's index is not that of its GPU.
    "accelerate.state:PartialState._prepare_backend",
    "accelerate.state:PartialState.set_device",
    # DDP must get a process's own GPU. Under `run --ddp`, a model that was evaluated first must still get a wrapper.
    "accelerate.accelerator:Accelerator.prepare_model",
    # These give `PushReduceCallback` its trainer, and refuse a trainer without it. `run` connects the script here.
    "transformers.trainer:Trainer.train",
    "transformers.trainer_callback:CallbackHandler.on_train_begin",
    # Under `run`: only one process uploads.
    "transformers.trainer:Trainer.init_hf_repo",
    "transformers.trainer:Trainer.push_to_hub",
    "transformers.trainer:Trainer._push_from_checkpoint",
    "transformers.utils.hub:PushToHubMixin.push_to_hub",
    "huggingface_hub.hf_api:HfApi.create_commit",
    "huggingface_hub.hf_api:HfApi.upload_folder",
    # Under `run`: these connect an unchanged Lightning script.
    "lightning.pytorch.trainer.trainer:Trainer.__init__",
    "lightning.pytorch.trainer.trainer:Trainer._run",
    "pytorch_lightning.trainer.trainer:Trainer.__init__",
    "pytorch_lightning.trainer.trainer:Trainer._run",
)
"""The only functions that may be replaced. The manual's table shows each group with the comment above it."""

TrainerClient = Literal[
    "set-up",  # Gives the trainer its `DistributedOptimizer`, and runs its loop with the other clients.
    "consensus",  # Evaluates and saves the consensus model.
    "own data",  # Combines the counts and metrics of ranks that each have their own data.
    "division",  # Divides the micro-batches of each step.
    "data order",  # Keeps the order of the data that of one process.
    "token count",  # Counts each token once, although all ranks see it.
    "logs",  # Gives the logged values those of one machine.
    "events",  # Notices the resumption and the last epoch for other clients.
    # The others belong to `pushreduce run`.
    "evaluation",  # Divides an evaluation.
    "last step",  # Saves and restores the last complete step.
    "finished job",  # Skips the epochs of a training that was complete before a restart.
    "outputs",  # Leaves files to one process.
]
TRAINER_METHODS: dict[str, tuple[TrainerClient, ...]] = {
    # Before the first step
    "_inner_training_loop": ("set-up",),
    "get_train_dataloader": ("division",),
    "set_initial_training_values": ("events",),
    "get_total_train_batch_size": ("division",),
    "create_optimizer": ("division", "set-up"),
    "_load_callback_state": ("events", "last step"),
    "_load_optimizer_and_scheduler": ("last step",),
    "_load_rng_state": ("data order", "last step"),
    "callback_handler.on_train_begin": ("last step",),
    # In each step
    "_run_epoch": ("finished job",),
    "get_batch_samples": ("finished job", "data order", "division", "own data"),
    "accelerator.no_sync": ("own data",),
    "training_step": ("division",),
    "floating_point_ops": ("division",),
    "_track_num_input_tokens": ("token count",),
    "callback_handler.call_event": ("token count", "division"),
    "_maybe_log_save_evaluate": ("finished job", "events", "last step", "logs", "consensus"),
    "callback_handler.on_epoch_end": ("finished job", "events", "last step", "consensus"),
    # Evaluating and saving
    "evaluate": ("consensus", "own data"),
    "predict": ("consensus",),
    "evaluation_loop": ("evaluation", "own data"),
    "prediction_step": ("evaluation",),
    "_save_checkpoint": ("consensus",),
    "save_model": ("consensus", "outputs"),
    "_save": ("division",),
    "_save_rng_state": ("data order", "outputs"),
    "_load_best_model": ("consensus",),
}
"""The only methods of a script's Transformers `Trainer` that may be wrapped, with their clients from the outermost."""
TRAINER_VALUES = (
    "args.gradient_accumulation_steps",
    "args.average_tokens_across_devices",
    "args.eval_on_start",
    "args.ignore_data_skip",
    "args.load_best_model_at_end",
    "args.save_total_limit",
    "args.distributed_state",
    "accelerator.prepare_data_loader",
    "accelerator.backward",
    "accelerator.gather",
    "accelerator.gather_for_metrics",
    "state.init_training_references",
    "compute_metrics",
    "log",
)
"""The further attributes of such a trainer that get other values for a while."""
LIGHTNING_NAMES = (
    "_data_connector._prepare_dataloader",
    "_logger_connector.should_update_logs",
    "_results",
    "fit_loop._combined_loader",
    "fit_loop.epoch_loop._accumulated_batches_reached",
    "fit_loop.epoch_loop._broadcast_sigterm_tensor",
    "fit_loop.epoch_loop._results",
    "fit_loop.epoch_loop._should_accumulate",
    "fit_loop.epoch_loop._should_check_val_fx",
    "fit_loop.epoch_loop.automatic_optimization._make_backward_fn",
    "fit_loop.epoch_loop.automatic_optimization._make_zero_grad_fn",
    "fit_loop.epoch_loop.automatic_optimization._optimizer_step",
    "fit_loop.epoch_loop.automatic_optimization._training_step",
    "fit_loop.epoch_loop.val_loop._combined_loader",
    "trainer.call:_call_callback_hooks",
    "trainer.call:_call_lightning_module_hook",
    "utilities.seed:_collect_rng_states",
    "utilities.seed:_set_rng_states",
)
"""The private names of Lightning that pushreduce needs, as paths from the `Trainer` or from a module of its package."""

_installed: dict[str, Callable[..., Any]] = {}
_undoers: list[Callable[[], object]] = []
_Change = tuple[Callable[..., Any], Callable[..., Any]]
"""An old function and its replacement."""
_postponed: list[list[_Change]] = []
"""For each open `together`, the changes that other modules have yet to get."""


def install(
    target: str, replacement: Callable[..., Any], *, in_all_modules: bool = True, layer: str = ""
) -> None:
    """Makes calls of `target` go to `replacement(original, *arguments)`. A second call for a target does nothing.

    Args:
        in_all_modules: whether to replace the names under which other modules have imported a function. That search
            touches every module's objects, so a forked rank ends up with its own copy of 100 MB of them.
        layer: a name under which the replacement goes around another one of the same target.
    """
    assert target in TARGETS, f"add {target} to TARGETS, below its reason"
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


@contextmanager
def together() -> Iterator[None]:
    """Returns a context whose patches share one search of all modules, at its end. A search takes about 20 ms."""
    _postponed.append([])
    try:
        yield
    finally:
        _rebind_in_all_modules(_postponed.pop())


def install_until_exit(target: str, replacement: Callable[..., Any]) -> None:
    """Patches `target` when its module is imported, which must not have happened yet. `undo_all` leaves it in place."""
    assert target in TARGETS, f"add {target} to TARGETS, below its reason"

    def patch() -> None:
        original = resolve_name(target)

        @functools.wraps(original)
        def patched(*arguments: Any, **keywords: Any) -> Any:
            return replacement(original, *arguments, **keywords)

        _rebind(target, original, patched, in_all_modules=False)

    sys.meta_path.insert(0, _AfterImport(target.partition(":")[0], patch))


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
    with together():
        while _undoers:
            _undoers.pop()()


def _rebind(target: str, old: Callable[..., Any], new: Callable[..., Any], in_all_modules: bool) -> None:
    """Rebinds a method in its class, and a function in all modules, under whichever name they have imported it."""
    module, _, path = target.partition(":")
    class_name = path.rpartition(".")[0]
    is_searched = in_all_modules and not class_name
    if is_searched and _postponed and isinstance(old, FunctionType):
        _postponed[-1].append((old, new))
        is_searched = False
    for owner in list(sys.modules.values()) if is_searched else [resolve_name(f"{module}:{class_name}")]:
        for name, value in getattr(owner, "__dict__", {}).copy().items():
            if value is old:
                setattr(owner, name, new)


def _rebind_in_all_modules(changes: Sequence[_Change]) -> None:
    """Applies the changes to all modules, with the same result as one after the other."""
    results: dict[Callable[..., Any], Callable[..., Any]] = {}
    for old, new in reversed(changes):
        results[old] = results.get(new, new)
    for module in list(sys.modules.values()) if changes else []:
        for name, value in getattr(module, "__dict__", {}).copy().items():
            # Other values may be unhashable, and `id` would call the audit hooks.
            if type(value) is FunctionType and value in results:
                setattr(module, name, results[value])
