"""The collective calls of torch's `ProcessGroup`, built from a reduction, a gather and a broadcast."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist

from pushreduce import torch_private
from pushreduce.communication.interface.errors import UsageError
from pushreduce.uncompiled import uncompiled

BACKEND = "pushreduce"
type Later[T] = Callable[[], T]
"""A function that returns a call's result, once its messages have arrived."""
Tensors = Sequence[torch.Tensor]
_Base: Any = dist.ProcessGroup  # its type hints describe the C++ overloads, which Python cannot repeat


class GroupCalls(_Base):
    """A process group whose public methods have the names and arguments that torch.distributed calls.

    A subclass implements `_reduce`, `_gather` and `_broadcast`, which send a call's messages, and `_work`.

    Every call is `uncompiled`. DDP makes some in its forward pass, where torch.compile would try to trace them.
    """

    def __init__(self, rank: int, size: int) -> None:
        self._rank = rank
        self._size = size
        super().__init__(rank, size)

    def _reduce(
        self, name: str, tensor: torch.Tensor, operation: str, *, is_in_place: bool = False
    ) -> Later[torch.Tensor]:
        """Starts a reduction over all ranks. If `is_in_place`, the result will be written to `tensor`."""
        raise NotImplementedError

    def _gather(self, name: str, tensor: torch.Tensor) -> Later[list[torch.Tensor]]:
        """Starts to gather every rank's tensor. The shapes may differ."""
        raise NotImplementedError

    def _broadcast(self, name: str, tensor: torch.Tensor, root: int) -> Later[torch.Tensor]:
        raise NotImplementedError

    def _gather_parts(self, name: str, tensor: torch.Tensor, num_bytes: int) -> Later[list[torch.Tensor]]:
        """Works like `_gather`, for a call in which all ranks know the size of the whole result."""
        return self._gather(name, tensor)

    def _reduce_part(self, name: str, parts: Tensors, operation: str) -> Later[torch.Tensor]:
        """Starts a reduction of which each rank gets the part with its number."""
        whole = self._reduce(name, torch.cat([part.reshape(-1) for part in parts]), operation)
        return lambda: whole().split([part.numel() for part in parts])[self._rank]

    def _work(self, outputs: Tensors, results: Later[Tensors]) -> Any:
        """Returns the handle of the call that has just been started, which writes its results to the outputs."""
        raise NotImplementedError

    def getBackendName(self) -> str:  # noqa: N802
        return BACKEND

    def shutdown(self) -> None:
        """Caches the group's name while torch still knows it.

        Torch calls it first when it destroys a group, and asks for the name only after it has forgotten that.
        """
        self.group_name  # noqa: B018  # This fills the cache.

    @property
    def _device_types(self) -> list[torch.device]:
        """The CPU, because the group sends any tensor from host memory, as gloo does.

        It is empty while torch creates the group. Torch would otherwise attach its flight recorder, which fails for a
        group without a backend in C++.
        """
        return [torch.device("cpu")] if self in torch_private.backends_by_group() else []

    def _get_backend(self, device: torch.device) -> GroupCalls:
        return self

    @functools.cached_property
    def group_name(self) -> Any:
        return torch_private.name_of_group(self)

    @uncompiled
    def allreduce(self, inputs: Tensors, opts: Any = None) -> Any:
        sums = [
            self._start_reduction("dist.all_reduce()", tensor, opts, is_in_place=True) for tensor in inputs
        ]
        return self._work(inputs, _all_of(sums))

    allreduce_coalesced = allreduce

    @uncompiled
    def reduce(self, inputs: Tensors, opts: Any) -> Any:
        sums = [self._start_reduction("dist.reduce()", tensor, opts) for tensor in inputs]
        return self._work(inputs, _all_of(sums) if self._rank == opts.rootRank else lambda: inputs)

    @uncompiled
    def broadcast(self, inputs: Tensors, opts: Any) -> Any:
        copies = [self._broadcast("dist.broadcast()", tensor, opts.rootRank) for tensor in inputs]
        return self._work(inputs, (lambda: inputs) if self._rank == opts.rootRank else _all_of(copies))

    @uncompiled
    def allgather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> Any:
        num_bytes = sum(output.nbytes for output in outputs[0] if not output.is_sparse)
        return self._work(outputs[0], self._gather_parts("dist.all_gather()", inputs[0], num_bytes))

    @uncompiled
    def all_gather_single(self, output: torch.Tensor, own: torch.Tensor, opts: Any = None) -> Any:
        return self.all_gather_single_coalesced([output], [own])

    _allgather_base = all_gather_single  # its name before torch 2.14

    @uncompiled
    def allgather_coalesced(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> Any:
        gathers = _all_of([self._gather("dist.all_gather()", tensor) for tensor in inputs])
        return self._work([*chain(*outputs)], lambda: [*chain(*zip(*gathers(), strict=True))])

    @uncompiled
    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Any:
        gathers = _all_of(
            [self._gather_parts("dist.all_gather()", each, self._size * each.nbytes) for each in inputs]
        )
        return self._work(outputs, lambda: [torch.stack(parts) for parts in gathers()])

    allgather_into_tensor_coalesced = all_gather_single_coalesced  # its name before torch 2.14

    @uncompiled
    def gather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any) -> Any:
        parts = self._gather("dist.gather()", inputs[0])
        return self._work(outputs[0], parts) if self._rank == opts.rootRank else self._work([], list)

    @uncompiled
    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any) -> Any:
        if self._rank == opts.rootRank:
            own = torch.stack(list(inputs[0]))
        else:
            own = outputs[0].expand(self._size, *outputs[0].shape)
        stacked = self._broadcast("dist.scatter()", own, opts.rootRank)
        return self._work(outputs, lambda: [stacked()[self._rank]])

    @uncompiled
    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any = None) -> Any:
        return self._work(outputs, _all_of([self._start_scatter(inputs[0], opts)]))

    @uncompiled
    def reduce_scatter_single(self, output: torch.Tensor, own: torch.Tensor, opts: Any = None) -> Any:
        return self.reduce_scatter_single_coalesced([output], [own], opts)

    _reduce_scatter_base = reduce_scatter_single  # its name before torch 2.14

    @uncompiled
    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Any:
        parts = (tensor.reshape(self._size, tensor.numel() // self._size).unbind() for tensor in inputs)
        return self._work(outputs, _all_of([self._start_scatter(each, opts) for each in parts]))

    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced  # its name before torch 2.14

    @uncompiled
    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> Any:
        gathers = [self._gather("dist.all_to_all()", tensor) for tensor in inputs]
        return self._work(outputs, gathers[self._rank])

    @uncompiled
    def all_to_all_single(
        self, output: torch.Tensor, own: torch.Tensor, _: Any, own_sizes: Sequence[int], opts: Any = None
    ) -> Any:
        parts = own.split(list(own_sizes)) if own_sizes else own.tensor_split(self._size)
        gathers = [self._gather("dist.all_to_all()", part) for part in parts]
        return self._work([output], lambda: [torch.cat(gathers[self._rank]())])

    alltoall_base = all_to_all_single  # its name before torch 2.14

    def _start_reduction(
        self, name: str, tensor: torch.Tensor, opts: Any, *, is_in_place: bool = False
    ) -> Later[torch.Tensor]:
        operation, (scaled,) = _operation_on([tensor], opts)
        if tensor.is_sparse and operation == "sum":
            return self._sum_sparse(name, scaled.detach().coalesce())
        return self._reduce(name, scaled, operation, is_in_place=is_in_place and scaled is tensor)

    def _start_scatter(self, parts: Tensors, opts: Any) -> Later[torch.Tensor]:
        operation, scaled = _operation_on(parts, opts)
        return self._reduce_part("dist.reduce_scatter()", scaled, operation)

    def _sum_sparse(self, name: str, tensor: torch.Tensor) -> Later[torch.Tensor]:
        """Starts a sum that has an entry wherever any rank has one, even if it is zero, as SparseAdam needs."""
        indices = self._gather(f"{name} of sparse indices", tensor.indices())
        values = self._gather(f"{name} of sparse values", tensor.values().flatten())

        def total() -> torch.Tensor:
            places = torch.cat(indices(), dim=1)
            entries = torch.cat(values()).view(places.shape[1], *tensor.values().shape[1:])
            return torch.sparse_coo_tensor(places, entries, tensor.shape, check_invariants=True).coalesce()

        return total


def _operation_on(inputs: Tensors, opts: Any) -> tuple[str, Tensors]:
    """Returns the name that `tensors.reduce` has for a call's operation, and the tensors to which it applies."""
    operation = "sum" if opts is None else opts.reduceOp.op.name.lower()
    if operation == "premul_sum":
        _, factor = opts.reduceOp.__getstate__()
        return "sum", [tensor.detach() * factor for tensor in inputs]
    return "mean" if operation == "avg" else operation, inputs


def _all_of[T](results: Sequence[Later[T]]) -> Later[list[T]]:
    return lambda: [result() for result in results]


def fill(outputs: Tensors, results: Tensors) -> None:
    """Writes a call's results to the caller's tensors."""
    for output, result in zip(outputs, results, strict=True):
        if output is result:
            continue
        if output.numel() != result.numel():
            raise UsageError(
                f"a collective call returns {list(result.shape)} into a tensor of {list(output.shape)}: give the "
                "tensors the same shape on all ranks"
            )
        # Writing through `.data` hides the change from autograd, as torch's own back ends do.
        if output.is_sparse:
            output.data = (result if result.is_sparse else result.to_sparse(output.sparse_dim())).to(
                output.device
            )
        else:
            output.data.copy_(result.reshape(output.shape))
