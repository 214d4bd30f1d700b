"""Finds the models that FSDP2 shards or replicates, and gives each a `ShardAverager` in its first backward pass.

FSDP2's own hooks see a shard without its parameters, and must have the mean when they return. So this module replaces
the function that reduces a module's gradients, and those that begin and end a model's pass.

It imports little, because `run --ddp` loads it with FSDP, perhaps while torch is importing its compiler.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist

from pushreduce import patches, torch_private
from pushreduce.communication.interface.errors import UsageError

_STATE = f"torch.distributed.{patches.FSDP_PACKAGE}._fsdp_state:FSDPState"
_REDUCE = f"torch.distributed.{patches.FSDP_PACKAGE}._fsdp_param_group:foreach_reduce"


class Sharding(NamedTuple):
    """What the first reduction shows of a model."""

    parameters: Sequence[Any]
    """FSDP2's objects for the trained parameters."""
    dtype: torch.dtype
    """That in which FSDP2 reduces."""
    shards: dist.ProcessGroup | None
    """The ranks that divide one copy of the model."""
    replicas: dist.ProcessGroup | None
    """The ranks that have the same shard as this one."""
    obstacle: str
    """Why FSDP2 must average by itself, or ""."""

    @property
    def obstacle_in_job(self) -> str:
        """Like `obstacle`, for a mesh that must reach all ranks, because they choose their bits together."""
        is_whole = (
            max(each.sharded_param.device_mesh.size() for each in self.parameters) == dist.get_world_size()
        )
        return self.obstacle if is_whole else "the model's mesh has only some of the ranks, as in a pipeline"


class Averager(Protocol):
    """What this module needs of a `ShardAverager`."""

    def reduce(self, original: Callable[..., Any], call: inspect.BoundArguments) -> Any: ...

    def end_round(self) -> None: ...


type NewAverager = Callable[[Sharding], Averager | None]
"""Returns a model's averager, or None to leave it to FSDP2. It is collective unless there is an obstacle."""


@dataclass
class _Model:
    parameters: WeakSet[Any] | None = None
    new_averager: NewAverager | None = None
    """Is None once it has been called."""
    averager: Averager | None = None
    replicas: list[int] | None = None


_default: NewAverager | None = None
_by_root: WeakKeyDictionary[Any, _Model] = WeakKeyDictionary()
_by_parameter: WeakKeyDictionary[Any, tuple[_Model, int]] = WeakKeyDictionary()
"""The model of each parameter, and its place there."""


def average_all(new_averager: NewAverager) -> None:
    """Applies to every model that the script does not give to `average_one`. FSDP must have been imported."""
    global _default
    _default = new_averager
    _install()


def average_one(module: Any, new_averager: NewAverager) -> None:
    """Applies to all parts of a model to which `fully_shard` or `replicate` has been applied.

    Each part that the script calls directly is a model to FSDP2, and so gets an averager of its own.
    """
    from torch.distributed.fsdp import FSDPModule

    for part in module.modules():
        if isinstance(part, FSDPModule):
            _by_root[torch_private.fsdp_state_of(part)] = _Model(new_averager=new_averager)
    _install()


def _install() -> None:
    patches.install(_REDUCE, _reduce, in_all_modules=False)
    patches.install(f"{_STATE}._lazy_init", _before_forward)
    for name in "_root_post_backward_final_callback", "finalize_backward":
        if torch_private.fsdp_state_has(name):
            patches.install(f"{_STATE}.{name}", _end_pass)


def _before_forward(original: Callable[[Any], None], state: Any) -> None:
    original(state)
    model = _by_root.get(state)
    if model and model.parameters is not None:
        return
    if parameters := torch_private.fsdp_parameters_of_root(state):
        # The script may have sharded the whole model only after `average_one` has got its parts.
        given = (_by_root[each] for each in torch_private.fsdp_states_of_root(state) if each in _by_root)
        _by_root[state] = model = _Model(new_averager=next(given, _Model(new_averager=_default)).new_averager)
        model.parameters = WeakSet(parameters)
        _by_parameter.update((parameter, (model, place)) for place, parameter in enumerate(parameters))


def _end_pass(original: Callable[..., Any], state: Any, **keywords: Any) -> Any:
    result = original(state, **keywords)
    # The state of any module may end the pass.
    if (model := _by_root.get(torch_private.fsdp_root_of(state))) and model.averager:
        model.averager.end_round()
    return result


def _reduce(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    call = inspect.signature(original).bind(*arguments, **keywords)
    call.apply_defaults()
    given = call.arguments
    model, _ = _by_parameter.get(given["fsdp_params"][0], (_Model(), 0))
    group = given["all_reduce_group"]
    replicas = group and dist.get_process_group_ranks(group)
    if new_averager := model.new_averager:
        model.new_averager, model.replicas = None, replicas
        ordered = sorted(model.parameters or (), key=lambda each: _by_parameter[each][1])
        trained = [each for each in ordered if each.sharded_param.requires_grad]
        dtype = given["reduce_dtype"] or given["unsharded_grads"][0].dtype
        obstacle = _obstacle_in(trained, given)
        model.averager = new_averager(
            Sharding(trained, dtype, given["reduce_scatter_group"], group, obstacle)
        )
    if model.averager is None or replicas != model.replicas:
        return original(*arguments, **keywords)
    # A hook may be on only some modules, or have been added later.
    if obstacle := _obstacle_in(given["fsdp_params"], given):
        if group is None:
            raise UsageError(
                f"the shards cannot be averaged, because {obstacle}: choose the algorithm streaming"
            )
        return original(*arguments, **keywords)
    result = model.averager.reduce(original, call)
    if torch_private.current_backward_pass() == -1:  # The script ends its passes itself, and may not tell.
        model.averager.end_round()
    return result


def _obstacle_in(parameters: Sequence[Any], given: dict[str, Any]) -> str:
    own_call = given.get("all_reduce_comm")
    if given["all_reduce_hook"] or (own_call and type(own_call).__name__ != "DefaultAllReduce"):
        return "the script has its own hook for FSDP2's all-reduce"
    hooks = (
        hook for each in parameters for hook in torch_private.hooks_after_accumulation(each.sharded_param)
    )
    # Ours only follow the pass, as that of an emulated step does. A library's may update the weights, as those of
    # Transformers' layer-wise optimizers do.
    if not all(str(getattr(hook, "func", hook).__module__).startswith("pushreduce.") for hook in hooks):
        return "the script uses its gradients during the backward pass"
    if not given["unsharded_grads"][0].is_floating_point():
        return "the gradients are complex"
    return ""
