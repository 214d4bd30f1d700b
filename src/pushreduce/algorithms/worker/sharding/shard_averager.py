"""Averages the gradients of a model under FSDP2's hybrid sharding or `replicate`, through `GradientBuckets`.

FSDP2 reduce-scatters each module's gradients within a host, and then all-reduces the shard among its replicas. That
shard is a bucket here. Its all-reduce only takes the values away, so FSDP2 goes on at once and adds zeros to `.grad`.
The means are added at the end of the backward pass, which is where FSDP2 waits for its own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from inspect import BoundArguments
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from pushreduce import torch_private
from pushreduce.algorithms.worker.hook_link import OTHER_MODEL, HookLink
from pushreduce.algorithms.worker.sharding.sharded_models import Sharding
from pushreduce.communication.interface.errors import UsageError
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.error_feedback import shaped_like, views_of
from pushreduce.compression.link_probe import gather_async
from pushreduce.compression.round_timer import WaitTimer
from pushreduce.compression.setting import Compression

REFERENCE = "FSDP2's"
HYBRID_SHARDING = (
    "shard only within each host, and replicate across them. That is a mesh of the shape (hosts, ranks per host) for "
    "fully_shard, dp_replicate_size in Accelerate and Transformers, and data_parallel_replicate_degree in torchtitan"
)
_Group: Any = dist.ProcessGroup


class _Taken(NamedTuple):
    """The arguments of one of FSDP2's all-reduces."""

    buffer: torch.Tensor
    values: torch.Tensor
    is_sum: bool
    stream: torch.cuda.Stream | None


class _TakingGroup(_Group):
    """Stands for the group of the replicas."""

    taken: _Taken | None = None

    def allreduce(self, tensors: Sequence[torch.Tensor], options: Any) -> Any:
        (buffer,) = tensors
        stream = torch.cuda.current_stream(buffer.device) if buffer.is_cuda else None
        self.taken = _Taken(buffer, buffer.clone(), options.reduceOp == dist.ReduceOp.SUM, stream)
        return torch_private.completed_work([buffer.zero_()])


class _Sent(NamedTuple):
    """A bucket in flight."""

    indices: tuple[int, ...]
    buffer: torch.Tensor
    divisor: float
    """What turns the replicas' mean into FSDP2's result."""
    gradients: list[torch.Tensor]
    stream: torch.cuda.Stream | None


class ShardAverager:
    """One rank's side of the averages of one sharded model. The constructor does not communicate.

    Args:
        sharding: Parameters that it lacks, because they are unfrozen later, are added then.
        has_residuals: See `GradientBuckets`.
    """

    def __init__(
        self,
        link: HookLink,
        compression: Compression,
        sharding: Sharding,
        *,
        has_residuals: bool = True,
    ) -> None:
        self._link = link
        link.reference = REFERENCE
        self._dtype = sharding.dtype
        self._group = _TakingGroup(0, sharding.replicas.size() if sharding.replicas else 1)
        self._shards: list[torch.Tensor] = []
        """A tensor without memory for each parameter's padded shard."""
        self._indices: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        for parameter in sharding.parameters:
            self._index_of(parameter)
        self.buckets = GradientBuckets(
            link.averaging,
            self._shards,
            compression,
            name=link.name,
            has_residuals=has_residuals,
            control=link.control,
        )
        self.waits = WaitTimer(link.averaging.clock)
        self._sent: list[_Sent] = []
        self._has_met = False

    def _index_of(self, parameter: Any) -> int:
        if parameter not in self._indices:
            shard = torch.empty(
                parameter.padded_sharded_param_size, dtype=self._dtype, device=parameter.device
            )
            shard.untyped_storage().resize_(0)
            self._indices[parameter] = len(self._shards)
            self._shards.append(shard)
        return self._indices[parameter]

    def reduce(self, original: Callable[..., Any], call: BoundArguments) -> Any:
        """Runs a call of FSDP2's `foreach_reduce`, and starts the average among the replicas. It is collective."""
        given = call.arguments
        parameters = given["fsdp_params"]
        indices = tuple(map(self._index_of, parameters))
        # A module that is called twice may be reduced twice, and a pass that fails leaves its round unfinished.
        if any(not set(indices).isdisjoint(sent.indices) for sent in self._sent):
            self.end_round()
        # Without replicas of its own, FSDP2 would forget what it has held back.
        given["all_reduce_grads"] |= given["all_reduce_group"] is None
        given["all_reduce_group"] = self._group
        result = original(*call.args, **call.kwargs)
        taken, self._group.taken = self._group.taken, None
        if taken is None:  # The script accumulates within each host.
            return result
        buffer = taken.buffer
        with torch.no_grad(), torch.autocast(buffer.device.type, enabled=False):
            with self._link.timing("link", buffer.device):
                self._meet()
                self.buckets.prepare_in_round()
            on_stream = torch.cuda.stream(taken.stream) if taken.stream else nullcontext()
            with self._link.timing("arithmetic", buffer.device), on_stream:
                self.buckets.send_in_place(indices, buffer.copy_(taken.values))
            gradients = [parameter.sharded_param.grad.to_local() for parameter in parameters]
        divisor = torch_private.fsdp_divisor_after_reduction(given, buffer.dtype) / (
            self._group.size() if taken.is_sum else 1
        )
        self._sent.append(_Sent(indices, buffer, divisor, gradients, taken.stream))
        return result

    def _meet(self) -> None:
        """Checks once that all shards have one size, because all ranks must choose the same bits from it."""
        if self._has_met:
            return
        self._has_met = True
        self._link.meet()
        length = sum(shard.numel() for shard in self._shards)
        lengths = gather_async(self._link.control, divmod(length, 1 << 16), self._link.name).wait().round()
        if (lengths != lengths[0]).any():
            raise UsageError(
                "the ranks' shards differ in size, so their gradients cannot be compressed: give tensor parallelism "
                "sizes that its degree divides"
            )

    def end_round(self) -> None:
        """Waits for the buckets in flight, and gives their means to `.grad`. It is collective."""
        if not self._sent:
            return
        buckets, self._sent = self._sent, []
        device = buckets[0].buffer.device
        self._link.count_round()
        self._link.compare_buckets([bucket.indices for bucket in buckets])
        for stream in {bucket.stream for bucket in buckets if bucket.stream}:
            torch.cuda.current_stream(device).wait_stream(stream)
        with torch.no_grad(), torch.autocast(device.type, enabled=False):
            with self._link.timing("link", device), self.waits.waiting(device):
                self.buckets.wait(self._link.wait)
            for bucket in buckets:
                self._deliver(bucket)
        if self.buckets.chooser is not None:
            self._link.announce(self.buckets.chooser)

    def _deliver(self, sent: _Sent) -> None:
        if sent.divisor != 1:
            sent.buffer.div_(sent.divisor)
        means = views_of(sent.buffer, [self._shards[index] for index in sent.indices])
        for gradient, mean in zip(sent.gradients, means, strict=True):
            # A first gradient in the buffer's dtype is a view of that buffer, and so holds the mean already.
            if gradient.numel() and gradient.untyped_storage() is not sent.buffer.untyped_storage():
                gradient.add_(mean[*map(slice, gradient.shape)].to(gradient.device))

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's live residuals, each in the shape of its padded shard, by their places in `shapes`."""
        residuals = self.buckets.state_dict()["rests"]
        return {
            "shapes": [list(shard.shape) for shard in self._shards],
            "residuals": {index: shaped_like(self._shards[index], each) for index, each in residuals.items()},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Replaces the residuals, or raises UsageError if they are another model's. It does not communicate."""
        if state["residuals"] and state["shapes"] != [list(shard.shape) for shard in self._shards]:
            raise UsageError(OTHER_MODEL)
        self.buckets.load_state_dict({"rests": state["residuals"]})
