"""Builds a script's `DistributedDataParallel` wrappers, and stops their all-reduces when an algorithm takes over.

A stopped wrapper becomes a `PassiveDDP`, which only calls its module.

A model's `shared_tensors` are its parameters and buffers, except those that each rank keeps to itself, such
as the ones that the model tells DDP to ignore.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from pushreduce import torch_private
from pushreduce.algorithms.base.rank_local import IGNORED, shared_tensors
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.interface.broadcast import broadcast_differing
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.job import job_facts, own_code
from pushreduce.optimizer import process
from pushreduce.optimizer.collectives.group_calls import GroupCalls
from pushreduce.optimizer.guards.conventions import copies_buffers
from pushreduce.optimizer.guards.ddp import PassiveDDP
from pushreduce.optimizer.guards.parameters import layout_of_tensors
from pushreduce.run.trainers import facts


class Wrappers:
    """The DDP wrappers that the script has built. Each averages its gradients as usual until `make_passive`."""

    def __init__(self) -> None:
        self._trained: WeakKeyDictionary[DistributedDataParallel, list[nn.Parameter]] = WeakKeyDictionary()
        """The parameters that each wrapper averages, which are those that were trainable when it was built.

        They are stored because `requires_grad` may change: a GAN freezes some of them for a part of every step.
        """

    def __len__(self) -> int:
        return len(self._trained)

    def build(
        self,
        drain: Callable[[], None],
        original: Callable[..., None],
        wrapper: DistributedDataParallel,
        *arguments: Any,
        **keywords: Any,
    ) -> None:
        """Runs DDP's constructor and records the wrapper. Of rank 0's tensors, it broadcasts only those that differ.

        Args:
            drain: Completes the messages of the running algorithms, which would undo the broadcast.
        """
        if not (process.is_initialised() and dist.is_initialized()):
            original(wrapper, *arguments, **keywords)  # It raises torch's usual error.
            return
        given = inspect.signature(original).bind(wrapper, *arguments, **keywords)
        copies_from_rank_0 = given.arguments.get("init_sync", True)
        # A wrapper over only some ranks is left to torch. Otherwise DDP would broadcast even the equal tensors.
        has_all_ranks = _num_ranks_in(given.arguments) == process.size()
        if has_all_ranks:
            given.arguments["init_sync"] = False
        original(*given.args, **given.kwargs)
        self._trained[wrapper] = trainable_in(wrapper)
        # A hook has made the new wrapper passive if an algorithm synchronises its model already.
        if isinstance(wrapper, PassiveDDP):
            wrapper.reducer = _IdleReducer()  # type: ignore[assignment]
        # DDP lets the ranks' layers differ in their attributes, but a module that differs must not change the model.
        if has_all_ranks and job_facts.are_differences_allowed():
            own_facts = own_code.facts() | facts.of_model(wrapper.module)
            facts.compare(own_facts, process.own_communicator(), "DistributedDataParallel()")
        if copies_from_rank_0 and has_all_ranks:
            with coordinator_of(process.own_communicator()).stopwatch.setting_up():
                drain()
                _copy_from_rank_0(wrapper, _copies_initial_buffers(given.arguments))
                _start_group(wrapper)

    @property
    def are_passive(self) -> bool:
        """Whether no wrapper sends anything."""
        return all(isinstance(wrapper, PassiveDDP) for wrapper in self._trained)

    @property
    def num_weights(self) -> int:
        """The number of values that all wrappers average."""
        return sum(weight.numel() for trained in self._trained.values() for weight in trained)

    def around(self, parameters: Iterable[torch.Tensor]) -> list[DistributedDataParallel]:
        """Returns the wrappers that average any of these parameters, in the order of their creation."""
        wanted = set(parameters)
        return [wrapper for wrapper, trained in self._trained.items() if not wanted.isdisjoint(trained)]

    def sums_of_weights(self) -> list[float]:
        """Returns the sum of each parameter that a wrapper averages, which shows whether it has changed."""
        return [float(weight.detach().sum()) for trained in self._trained.values() for weight in trained]

    def trained_in(self, wrappers: Sequence[DistributedDataParallel]) -> list[nn.Parameter]:
        """Returns the parameters that were trainable when these wrappers were built."""
        # The script may have copied or loaded a wrapper instead of building it.
        trained = (self._trained[each] if each in self._trained else trainable_in(each) for each in wrappers)
        return [parameter for parameters in trained for parameter in parameters]


def trainable_in(wrapper: DistributedDataParallel) -> list[nn.Parameter]:
    """Returns the parameters that DDP would average if it built the wrapper now."""
    shared = shared_tensors(wrapper.module)
    return [tensor for tensor in shared if isinstance(tensor, nn.Parameter) and tensor.requires_grad]


def has_averaged(wrapper: DistributedDataParallel) -> bool:
    """Returns whether the script has called the wrapper. DDP averages nothing if only the inner module is called."""
    return isinstance(wrapper, PassiveDDP) or torch_private.has_run_forward(wrapper)


def spans_all_ranks(wrapper: DistributedDataParallel) -> bool:
    """Returns whether the wrapper's process group holds all ranks of the job."""
    return dist.get_world_size(wrapper.process_group) == process.size()


def obstacle_to_hook(wrapper: DistributedDataParallel) -> str:
    """Returns why only DDP itself can average this wrapper's gradients, or ""."""
    if not spans_all_ranks(wrapper):
        return "the script's DDP wrapper averages over only some of the ranks"
    if torch_private.has_communication_hook(wrapper):
        return "the script has given DDP a communication hook"
    return ""


def obstacle_to_algorithm(wrapper: DistributedDataParallel) -> str:
    """Returns why no algorithm can take over from this wrapper, or ""."""
    if isinstance(wrapper, PassiveDDP):
        return ""
    if obstacle := obstacle_to_hook(wrapper):
        return obstacle
    return "the script uses DDP's join() for uneven inputs" if torch_private.is_joining(wrapper) else ""


def make_passive(wrapper: DistributedDataParallel) -> None:
    """Stops a wrapper's communication, so that it only calls its module.

    The wrapper is changed in place, because the script holds it. It keeps the methods of a script's subclass.
    """
    if isinstance(wrapper, PassiveDDP):
        return
    torch_private.remove_reducer_hooks(wrapper)
    wrapper.reducer = _IdleReducer()  # type: ignore[assignment]
    wrapper.logger = None
    wrapper_class = type(wrapper)
    is_subclass = wrapper_class is not DistributedDataParallel
    # For a script's subclass, a new class puts `PassiveDDP` between that subclass and DDP.
    wrapper.__class__ = (
        type(wrapper_class.__name__, (wrapper_class, _FormerDDP), {}) if is_subclass else _FormerDDP
    )


def own_buffers_in(wrappers: Sequence[DistributedDataParallel]) -> set[torch.Tensor]:
    """Returns the buffers that these wrappers do not copy from rank 0 during training."""
    not_copying = (wrapper for wrapper in wrappers if not copies_buffers(wrapper))
    return {buffer for wrapper in not_copying for buffer in wrapper.module.buffers()}


def model_in(wrappers: Sequence[DistributedDataParallel]) -> nn.Module:
    """Returns one module with the models of all these wrappers. It keeps their lists of ignored tensors."""
    if len(wrappers) == 1:
        only: nn.Module = wrappers[0].module
        return only
    model = nn.ModuleList(wrapper.module for wrapper in wrappers)
    # `IGNORED` is the attribute in which a model names the tensors that DDP must leave alone. Inside the
    # list, each name begins with its model's index.
    ignored = [
        f"{index}.{name}" for index, module in enumerate(model) for name in getattr(module, IGNORED, ())
    ]
    setattr(model, IGNORED, ignored)
    return model


class _FormerDDP(PassiveDDP):
    """A passive wrapper whose module torch.compile has compiled by itself, as under DDP, and need not compile again."""

    forward = torch.compiler.disable(PassiveDDP.forward, recursive=False)


class _IdleReducer:
    """Stands in for DDP's reducer, which Lightning calls by itself. Its methods do nothing."""

    def __getattr__(self, name: str) -> Callable[..., None]:
        if name.startswith("__"):  # Otherwise `copy` would find a `__deepcopy__` that returns None.
            raise AttributeError(name)
        return lambda *_, **__: None


def _num_ranks_in(given: dict[str, Any]) -> int:
    """Returns the number of ranks over which a wrapper averages, given the arguments of DDP's constructor."""
    mesh = given.get("device_mesh")
    return dist.get_world_size(given.get("process_group")) if mesh is None else int(mesh.size())


def _copies_initial_buffers(given: dict[str, Any]) -> bool:
    """Returns whether DDP's constructor would copy the buffers, given its arguments.

    Only `broadcast_buffers=False` prevents that, and DDP ignores it if `forward_sync_buffers` is also given.
    """
    return given.get("forward_sync_buffers") is not None or given.get("broadcast_buffers") is not False


def _start_group(wrapper: DistributedDataParallel) -> None:
    """Makes a call in torch's own group, as DDP's constructor would. It is collective.

    NCCL allocates its memory in its first call, and cannot take any from torch's cache once a batch has filled the GPU.
    """
    if not isinstance(wrapper.process_group, GroupCalls):
        wrapper.process_group.allreduce([torch.zeros(1, device=wrapper.device)]).wait()


def _copy_from_rank_0(wrapper: DistributedDataParallel, with_buffers: bool) -> None:
    """Gives all ranks the model of rank 0, and sends only the tensors that differ. It is collective.

    Raises:
        UsageError: If the ranks' tensors differ in shape, dtype or `requires_grad`.
    """
    ranks = process.own_communicator()
    tensors = [
        tensor
        for tensor in shared_tensors(wrapper.module)
        if with_buffers or isinstance(tensor, nn.Parameter)
    ]
    layouts = coordinator_of(ranks).all_gather_object("DistributedDataParallel()", layout_of_tensors(tensors))
    if any(layout != layouts[0] for layout in layouts):
        raise UsageError(
            "the ranks' models differ in their tensors' shapes, types or requires_grad: give the script the same "
            "options on all hosts"
        )
    broadcast_differing(ranks, tensors, "wrapper")
    wrapper.require_forward_param_sync = False  # The first forward pass would send all buffers again.
