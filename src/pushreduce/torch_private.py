"""The uses of torch's private API, which any release of torch may change.

Four subclasses also override or call private methods of their base classes: `PassiveDDP`, `GroupCalls` with its
handles, `SyncBatchNorm`, and `DistributedOptimizer` with `_step_supports_amp_scaling`.
`optimizer/resuming/distributed_checkpoint.py` patches four private functions, and `patches.py` lists those of
torch.distributed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from importlib import import_module
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.utils import _to_kwargs
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks
from torch.utils import _pytree
from torch.utils._python_dispatch import _disable_current_modes

# A stored sharded state holds its pickled mesh, which lacks this attribute if an earlier torch has saved it.
DeviceMesh._preserve_rank_order = False

# Each of these handles a list of tensors in a few kernels.
foreach_add_ = torch._foreach_add_
foreach_sub_ = torch._foreach_sub_
foreach_mul_ = torch._foreach_mul_
foreach_div_ = torch._foreach_div_
foreach_copy_ = torch._foreach_copy_
foreach_zero_ = torch._foreach_zero_
foreach_lerp_ = torch._foreach_lerp_
foreach_norm = torch._foreach_norm

tree_leaves = _pytree.tree_leaves
tree_map_only = _pytree.tree_map_only
inputs_to_device = _to_kwargs
pin_batch = torch.utils.data._utils.pin_memory.pin_memory
BatchNorm = nn.modules.batchnorm._BatchNorm
NormWithStatistics = nn.modules.batchnorm._NormBase
is_profiling = torch.autograd._profiler_enabled
current_backward_pass = torch._C._current_graph_task_id
"""Returns the number of the running backward pass, or -1."""
is_forward_mode_enabled = torch._C._is_fwd_grad_enabled
"""Returns False in inference mode, and inside the `forward` of an autograd function."""
current_autograd_node = torch._C._current_autograd_node


def set_versions(tensors: Sequence[torch.Tensor], versions: Sequence[int]) -> None:
    """Sets the results of `version_of`."""
    torch._C._autograd._unsafe_set_version_counter(tuple(tensors), tuple(versions))


def version_of(tensor: torch.Tensor | None) -> int:
    """Returns a number that grows with every write to the tensor, except through `.data` or in inference mode."""
    return 0 if tensor is None or tensor.is_inference() else tensor._version


def is_view(tensor: torch.Tensor) -> bool:
    """Returns whether autograd treats the tensor as a view of another one."""
    return tensor._base is not None


def dtype_of_output(node: Any) -> torch.dtype:
    """Returns the dtype of the first result of the operation behind a node of the autograd graph."""
    return node._input_metadata[0].dtype


def is_scalar_output(node: Any, number: int) -> bool:
    """Returns whether that result of the operation behind a node of the autograd graph has no dimensions."""
    metadata = node._input_metadata[number]
    return not (metadata.is_nested_tensor or metadata.shape)


def constant_factor_of(node: Any) -> float | None:
    """Returns the magnitude of the constant number by which a node's operation has multiplied, if there is one.

    Such operations are `factor * term` and `torch.add(loss, term, alpha=factor)`. A factor on a GPU is waited for.
    """
    name = node.name()
    if name in ("AddBackward0", "SubBackward0"):
        return abs(node._saved_alpha)
    if name == "MulBackward0":
        for saved in (node._raw_saved_self, node._raw_saved_other):
            # Unpacking what a hook has packed could repeat a checkpointed forward pass.
            operand = saved.data if saved.unpack_hook is None else None
            if operand is not None and operand.dim() == 0 and not operand.requires_grad:
                with _disable_current_modes():  # A mode would get a factor like 0.5 as a plain float.
                    return abs(operand.item())
    return None


def schedulers_in(scheduler: object) -> list[Any]:
    """Returns the parts of a `SequentialLR` or a `ChainedScheduler`."""
    return list(getattr(scheduler, "_schedulers", ()))


def free_cached_pinned_memory() -> None:
    """Returns to the system the pinned memory that no tensor uses."""
    if torch.cuda.is_initialized():
        torch._C._host_emptyCache()


def shares_memory(tensor: torch.Tensor) -> bool:
    """Returns whether another tensor uses this one's storage."""
    # The two expected references are the tensor and the temporary storage object of this query.
    return torch._C._storage_Use_Count(tensor.untyped_storage()._cdata) > 2


def at_end_of_backward_pass(action: Callable[[], None]) -> None:
    """Runs `action` when the running backward pass ends."""
    torch.autograd.Variable._execution_engine.queue_callback(action)


def buffer_of(module: nn.Module, name: str) -> torch.Tensor | None:
    """Returns a module's own buffer, or None if it has been removed."""
    return module._buffers.get(name)


def hooks_of(module: nn.Module) -> list[Callable[..., Any]]:
    """Returns the hooks that run before and after the module's own forward and backward passes."""
    forward = [*module._forward_pre_hooks.values(), *module._forward_hooks.values()]
    return [*forward, *module._backward_pre_hooks.values(), *module._backward_hooks.values()]


def gradient_hooks_of(weight: torch.Tensor) -> list[Callable[..., Any]]:
    """Returns the hooks that `register_hook` and `register_post_accumulate_grad_hook` have added to a weight."""
    return [*(weight._backward_hooks or {}).values(), *hooks_after_accumulation(weight)]


def hooks_after_accumulation(weight: torch.Tensor) -> list[Callable[..., Any]]:
    """Returns only the hooks of `register_post_accumulate_grad_hook`."""
    return list((weight._post_accumulate_grad_hooks or {}).values())


def unsaved_buffer_names(model: nn.Module) -> set[str]:
    """Returns the names of the non-persistent buffers. Unlike `state_dict()`, it runs no hooks."""
    return {
        f"{prefix}.{name}".removeprefix(".")
        for prefix, module in model.named_modules(remove_duplicate=False)
        for name in module._non_persistent_buffers_set
        if buffer_of(module, name) is not None
    }


def has_run_forward(wrapper: Any) -> bool:
    """Returns whether a `DistributedDataParallel` wrapper has been called."""
    return bool(getattr(wrapper, "_lazy_init_ran", False))


def prepare_first_forward(wrapper: Any) -> None:
    """Completes such a wrapper as its first forward pass would, unless that has run."""
    if not has_run_forward(wrapper):
        wrapper._lazy_init()


def before_first_forward(state: dict[str, Any]) -> dict[str, Any]:
    """Returns the pickled state of such a wrapper, as if it had not been called yet."""
    return {**state, "_lazy_init_ran": False}


def has_communication_hook(wrapper: Any) -> bool:
    """Returns whether such a wrapper has a hook, also a built-in one, or averages some gradients later."""
    return bool(wrapper._delay_all_reduce_params or wrapper._get_ddp_logging_data().get("comm_hook"))


def states_of_hook(wrapper: Any, hook: Callable[..., Any]) -> list[Any]:
    """Returns the states with which the script has given such a wrapper this communication hook."""
    return [state for registered, state in wrapper._comm_hooks if registered is hook]


def add_communication_hook(wrapper: Any, state: Any, hook: Callable[..., Any]) -> None:
    """Gives such a wrapper's reducer a hook. Unlike with `register_comm_hook`, the wrapper itself does not know it."""
    torch._C._distributed_c10d._register_comm_hook(wrapper.reducer, state, hook)


def has_default_buckets(wrapper: Any) -> bool:
    """Returns whether the script has left the size of such a wrapper's buckets to torch."""
    return bool(wrapper.bucket_bytes_cap_default)


def resize_buckets(wrapper: Any, num_bytes: int) -> None:
    """Gives such a wrapper a new reducer with smaller buckets. It must have no hook, and have run no forward pass."""
    remove_reducer_hooks(wrapper)
    wrapper.bucket_bytes_cap = num_bytes
    wrapper.bucket_bytes_cap_default = False
    if (
        config := getattr(wrapper, "_bucket_config", None)
    ) is not None:  # Older versions read only the above.
        first_bytes = min(config.first_bucket_bytes_cap, num_bytes)
        wrapper._bucket_config = replace(
            config, bucket_bytes_cap=num_bytes, first_bucket_bytes_cap=first_bytes
        )
    # DDP builds a new reducer when it is unpickled, and keeps all attributes that the state does not name.
    nn.parallel.DistributedDataParallel.__setstate__(wrapper, {"process_group": wrapper.process_group})
    # From now on only torch.compile reads this size. It splits its graphs by it, and refuses a smaller one.
    wrapper.bucket_bytes_cap = max(num_bytes, torch.distributed._DEFAULT_FIRST_BUCKET_BYTES)


def leaves_out_joined_ranks(wrapper: Any) -> bool:
    """Returns whether such a wrapper has entered `join(divide_by_initial_world_size=False)`."""
    return is_joining(wrapper) and not wrapper._divide_by_initial_world_size


def is_joining(wrapper: Any) -> bool:
    """Returns whether such a wrapper has entered `join()`."""
    return bool(wrapper._join_config.enable)


def remove_reducer_hooks(wrapper: Any) -> None:
    """Keeps such a wrapper from noticing backward passes."""
    wrapper._remove_autograd_hooks()


def mark_as_stepped(optimizer: Any) -> None:
    """Tells learning-rate schedulers that `optimizer.step()` has been called."""
    optimizer._opt_called = True


def has_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Returns False for a wrapper around an optimizer that has not called torch's constructor."""
    return "_optimizer_step_pre_hooks" in vars(optimizer)


@contextmanager
def without_step_hooks(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Returns a context in which `step` runs neither the optimizer's own hooks nor the global ones."""
    tables: list[dict[int, Any]] = [
        optimizer._optimizer_step_pre_hooks,
        optimizer._optimizer_step_post_hooks,
        _global_optimizer_pre_hooks,
        _global_optimizer_post_hooks,
    ]
    saved = [dict(table) for table in tables]
    for table in tables:
        table.clear()
    try:
        yield
    finally:
        for table, hooks in zip(tables, saved, strict=True):
            table.update(hooks)


def has_scripts_code_in_step(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether `step` has a pre-hook or a wrapper that is neither torch's nor ours."""
    functions = list(getattr(optimizer, "_optimizer_step_pre_hooks", {}).values())
    step = vars(optimizer).get("step")
    while step is not None:  # A scheduler may have wrapped the script's wrapper.
        functions.append(step)
        step = getattr(step, "__wrapped__", None)
    # Unlike `__module__`, a function's globals are not copied by `functools.wraps`.
    modules = [getattr(function, "__globals__", {}).get("__name__", "") for function in functions]
    own_module = type(optimizer).step.__module__
    return any(not name.startswith(("torch.", "pushreduce.", own_module)) for name in modules)


def cpu_supports(dtype: torch.dtype) -> bool:
    """Returns whether this CPU has instructions for matrix products in a 16-bit type."""
    if not torch.backends.mkldnn.is_available():
        return False
    if dtype == torch.bfloat16:
        return torch.ops.mkldnn._is_mkldnn_bf16_supported()
    return torch.ops.mkldnn._is_mkldnn_fp16_supported()


def default_store() -> Any:
    """Returns the store of the default process group."""
    return torch.distributed.distributed_c10d._get_default_store()


def store_of(group: Any) -> Any:
    """Returns the store in which the ranks of a process group have met."""
    _, store = torch.distributed.distributed_c10d._world.pg_map[group]
    return store


def backend_of(group: Any, device: torch.device) -> Any:
    """Returns the gloo or NCCL object that serves a process group's calls on a device."""
    return group._get_backend(device)


@contextmanager
def as_one_call(backend: Any) -> Iterator[None]:
    """Lets NCCL run the block's sends and receives together, and makes the current stream wait for them."""
    backend._start_coalescing()
    try:
        yield
    finally:
        work = backend._end_coalescing()
    work.wait()


def timeout_of(group: Any, device: torch.device) -> timedelta:
    """Returns the timeout of a process group's calls on a device, or torch's default if its backend shows none."""
    options = getattr(backend_of(group, device), "options", None)
    return getattr(options, "_timeout", torch.distributed.constants.default_pg_timeout)


def backends_by_group() -> dict[Any, str]:
    """Returns the backends, such as "cpu:gloo,cuda:nccl", of each registered process group that this rank is in."""
    return dict(torch.distributed.distributed_c10d._world.pg_backend_config)


def num_collectives() -> int:
    """Returns the number of calls that this rank has made in all of torch's own process groups."""
    return sum(group._get_sequence_number_for_group() for group in backends_by_group())


def gloo_options(address: str, timeout: timedelta) -> Any:
    """Returns the options of a gloo group that listens on `address`."""
    backend: Any = torch.distributed.ProcessGroupGloo
    options = backend._Options()
    options._devices = [backend.create_device(hostname=address)]
    options._timeout = timeout
    return options


def new_nccl(store: Any, rank: int, size: int, device: torch.device, timeout: timedelta) -> Any:
    """Returns a new NCCL backend for a device."""
    backend: Any = torch.distributed.ProcessGroupNCCL
    options = backend.Options()
    options._timeout = timeout
    # The newer class connects at once, and without a device it would choose a GPU by the rank.
    connects_at_once = backend is getattr(torch.distributed, "ProcessGroupNCCL2", None)
    return backend(store, rank, size, options, **({"device_id": device} if connects_at_once else {}))


def set_timeout(group: Any, timeout: timedelta) -> None:
    """Changes the timeout of a gloo group's later transfers."""
    group._set_default_timeout(timeout)


def name_of_group(group: Any) -> Any:
    """Returns the name under which torch.distributed has registered a process group."""
    return torch.distributed.distributed_c10d._world.pg_names[group]


def rename_backend(group: Any, backend: str) -> None:
    """Makes `get_backend` report another name for a process group."""
    world = torch.distributed.distributed_c10d._world
    _, store = world.pg_map[group]
    world.pg_map[group] = backend, store
    world.pg_backend_config[group] = str(torch.distributed.BackendConfig(torch.distributed.Backend(backend)))


def new_group_with_store(
    ranks: list[int], backend: str, store: Any, description: str, timeout: timedelta
) -> Any:
    """Works like `new_group`, but the members meet in their own store, so the default group need not have a real one.

    Every rank must call it, each with the group that it belongs to.
    """
    c10d: Any = torch.distributed.distributed_c10d
    name = c10d._process_group_name(ranks, use_hashed_name=False)
    own = ranks.index(c10d.get_rank())
    group, _ = c10d._new_process_group_helper(
        len(ranks), own, ranks, backend, store, name, timeout=timeout, group_desc=description
    )
    c10d._world.pg_group_ranks[group] = {rank: index for index, rank in enumerate(ranks)}
    return group


@contextmanager
def making_own_groups(store: Any) -> Iterator[None]:
    """Returns a context in which `new_group` makes torch's groups in a store, and does not ask the default group."""
    default: Any = torch.distributed.group.WORLD
    entries = torch.distributed.distributed_c10d._world.pg_map
    entry = entries[default]
    default.new_group, entries[default] = None, (entry[0], store)
    try:
        yield
    finally:
        del default.new_group
        entries[default] = entry


def fsdp_state_of(module: Any) -> Any:
    return module._get_fsdp_state()


def fsdp_root_of(state: Any) -> Any:
    return next(iter(state._state_ctx.all_states), state)


def fsdp_state_has(method: str) -> bool:
    return hasattr(import_module("torch.distributed.fsdp._fully_shard._fsdp_state").FSDPState, method)


def fsdp_states_of_root(state: Any) -> Sequence[Any]:
    """Returns the states of all sharded modules of a model, given that of its root, and otherwise none."""
    return state._state_ctx.all_states if state._is_root else ()


def fsdp_parameters_of_root(state: Any) -> list[Any]:
    """Returns FSDP2's objects for all parameters of a model, given the state of its root, and otherwise none."""
    groups = (group for each in fsdp_states_of_root(state) for group in each._fsdp_param_groups)
    return [parameter for group in groups for parameter in group.fsdp_params]


def fsdp_divisor_after_reduction(given: Mapping[str, Any], reduce_dtype: torch.dtype) -> float:
    """Returns the number by which FSDP2's `foreach_reduce` with these arguments divides the result of its calls."""
    collectives = import_module("torch.distributed.fsdp._fully_shard._fsdp_collectives")
    _, divisor, _, _ = collectives._get_gradient_divide_factors(
        given["reduce_scatter_group"],
        given["all_reduce_group"],
        reduce_dtype,
        given["device"].type,
        given["gradient_divide_factor"],
        given["force_sum_reduction_for_comms"],
    )
    return float(divisor or 1)


def completed_work(outputs: Sequence[torch.Tensor]) -> Any:
    """Returns the handle of a collective call that has already completed."""
    return torch._C._distributed_c10d._create_work_from_future(completed_future(outputs))


def completed_future(outputs: Sequence[torch.Tensor]) -> torch.futures.Future[list[torch.Tensor]]:
    """Returns a future of these tensors. A stream that waits for it also waits for their GPU's queued work."""
    gpus = {output.device for output in outputs if output.is_cuda}
    future: torch.futures.Future[list[torch.Tensor]] = torch.futures.Future(devices=[*gpus])
    future.set_result(list(outputs))
    return future


def has_scripts_step_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether `step` runs a hook that pushreduce has not registered."""
    hooks = [getattr(optimizer, f"_optimizer_step_{when}_hooks", {}) for when in ("pre", "post")]
    hooks += [_global_optimizer_pre_hooks, _global_optimizer_post_hooks]
    modules = (str(getattr(hook, "__module__", "")) for table in hooks for hook in table.values())
    return not all(name.startswith("pushreduce.") for name in modules)


def has_loaded_groups(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether an optimizer's first group comes from `load_state_dict`, which lists the parameters last."""
    keys = list(optimizer.param_groups[0])
    return optimizer.defaults.keys() <= set(keys[: keys.index("params")])
