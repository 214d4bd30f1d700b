"""Gives a script's DDP wrappers pushreduce's communication hook, under `auto` and all-reduce SGD.

A wrapper gets it in its first forward pass, so that whatever the script has registered by then wins. The wrapper's
attributes hold nothing of the hook, so the script can still copy and save it.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from pushreduce import torch_private
from pushreduce.algorithms import AUTO, meant_by
from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.algorithms.auto.explanation import same_as
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.algorithms.worker.hook_link import REFERENCE
from pushreduce.algorithms.worker.sharding.shard_averager import REFERENCE as SHARDED_REFERENCE
from pushreduce.algorithms.worker.sharding.shard_averager import ShardAverager
from pushreduce.algorithms.worker.sharding.sharded_models import Sharding
from pushreduce.compression.bucket_layout import MIN_BUCKETS
from pushreduce.compression.setting import Compression
from pushreduce.gradients.hooks import promises
from pushreduce.gradients.hooks.bucket_averager import BucketAverager
from pushreduce.gradients.hooks.compression_hook import compression_hook
from pushreduce.gradients.hooks.job_link import JobLink
from pushreduce.optimizer import process
from pushreduce.optimizer.collectives.group_calls import GroupCalls
from pushreduce.optimizer.keywords import settings_of
from pushreduce.run.ddp import wrappers
from pushreduce.run.ddp.request import RankRequest
from pushreduce.uncompiled import uncompiled

Hook = Callable[[Any, dist.GradBucket], torch.futures.Future[torch.Tensor]]
_MIN_BUCKET_BYTES = 64 << 10
"""The size below which a further bucket costs more than its overlap saves."""


class DefaultHooks:
    """The hooks of one rank's wrappers. There are none if the user has asked for an algorithm that takes over."""

    def __init__(self, request: RankRequest) -> None:
        self._algorithm = meant_by(request.algorithm, request.settings)
        self._given = {"compression": AUTO} if self._algorithm == AUTO else request.settings
        self.are_wanted = self._algorithm in (AUTO, ALL_REDUCE.algorithm)
        """Whether a hook does all that the user has asked for."""
        self._hooks: weakref.WeakKeyDictionary[DistributedDataParallel, _DefaultHook] = (
            weakref.WeakKeyDictionary()
        )
        self.have_seen_wrapper = False
        """Whether the script has called a wrapper or a sharded model, and the user has been told what happens to it."""

    @cached_property
    def _settings(self) -> AllReduceSettings:
        settings: AllReduceSettings = settings_of(ALL_REDUCE.algorithm, self._given)
        return settings

    def add_to(self, wrapper: DistributedDataParallel, trained: Sequence[nn.Parameter]) -> None:
        """Registers the hook unless DDP is to average by itself, and tells the user. It does not communicate.

        Args:
            trained: The parameters that were trainable when the wrapper was built.
        """
        self.have_seen_wrapper = True
        if process.size() == 1 or torch_private.states_of_hook(wrapper, compression_hook):
            return
        if obstacle := _obstacle_in(wrapper):
            promises.say_ddp_averages(obstacle)
            return
        model = same_as(REFERENCE)
        if not self._can_gain(wrapper):
            promises.say_in_next_pass(f"you get {model}, because DDP itself averages the gradients")
            return
        _divide_small_model(wrapper, trained)
        hook = self._hooks[wrapper] = _DefaultHook(wrapper, self._settings)
        torch_private.add_communication_hook(wrapper, hook, _DefaultHook.average)
        _say_format(self._settings.chosen_compression, model)

    def averager_of_shards(self, sharding: Sharding) -> ShardAverager | None:
        """A `NewAverager` for the script's models under FSDP2, which also tells the user what to expect."""
        if not (self.are_wanted and process.is_initialised()) or process.size() == 1:
            return None
        self.have_seen_wrapper = True
        if sharding.obstacle_in_job:
            promises.say_once(f"FSDP2's gradients are not compressed, because {sharding.obstacle_in_job}")
            return None
        machines = process.own_communicator().hosts.machines

        def spans_hosts(group: dist.ProcessGroup | None) -> bool:
            return (
                group is not None
                and len({machines[rank] for rank in dist.get_process_group_ranks(group)}) > 1
            )

        compression = self._settings.chosen_compression
        # The ranks' groups may differ if their hosts are of unequal size.
        own = spans_hosts(sharding.shards), spans_hosts(sharding.replicas)
        by_rank = coordinator_of(process.own_communicator()).all_gather_object("the first backward()", own)
        shards_span_hosts, replicas_span_hosts = map(any, zip(*by_rank, strict=True))
        is_asked_for = not (compression.is_auto or compression.is_none)
        if shards_span_hosts:
            subject = "the shards' traffic is not" if replicas_span_hosts else "nothing is"
            promises.say_not_compressed(f"the script shards across hosts, so {subject}")
        if (
            sharding.replicas is None
            or sharding.replicas.size() == 1
            or not (replicas_span_hosts or is_asked_for)
        ):
            return None
        _say_format(compression, same_as(SHARDED_REFERENCE))
        promises.say_held_back()
        has_residuals = not self._settings.without_residual
        return ShardAverager(JobLink(sharding.replicas), compression, sharding, has_residuals=has_residuals)

    def give_way(self, reducer: Any, state: Any, scripts_hook: Hook) -> bool:
        """Lets a hook that the script registers late run instead of ours. Returns False if the reducer has none."""
        wrapper = next((wrapper for wrapper in self._hooks if wrapper.reducer is reducer), None)
        if wrapper is None:
            return False
        self._hooks.pop(wrapper).replace(state, scripts_hook)
        if scripts_hook is not compression_hook:
            promises.say_once("from now on, the script's own communication hook averages the gradients")
        return True

    def are_on(self, ddp_wrappers: Sequence[DistributedDataParallel]) -> bool:
        """Returns whether all these wrappers have the hook."""
        return all(wrapper in self._hooks for wrapper in ddp_wrappers)

    def settled_bits(self, ddp_wrappers: Sequence[DistributedDataParallel]) -> list[int | None]:
        """Returns the width on which each chooser of these wrappers has settled last, or None until it has."""
        choosers = (
            self._hooks[wrapper].averager.chooser for wrapper in ddp_wrappers if wrapper in self._hooks
        )
        return [None if each.settled is None else each.settled.bits for each in choosers if each is not None]

    def _can_gain(self, wrapper: DistributedDataParallel) -> bool:
        """Returns whether the hook may be faster than DDP, or the user has asked for a format."""
        has_other_hosts = process.own_communicator().local_size < process.size()
        if self._algorithm == AUTO:
            return has_other_hosts
        # DDP would wait for each bucket on pushreduce's group, whose calls are complete when they return.
        would_block = has_other_hosts and isinstance(wrapper.process_group, GroupCalls)
        return would_block or not self._settings.chosen_compression.is_none


class _DefaultHook:
    """The state of one wrapper's hook. The reducer keeps it for good, so it must not keep the wrapper alive."""

    def __init__(self, wrapper: DistributedDataParallel, settings: AllReduceSettings) -> None:
        self._wrapper = weakref.proxy(wrapper)
        self._settings = settings
        self._replacement: tuple[Any, Hook] | None = None

    @cached_property
    def averager(self) -> BucketAverager:
        """The averager, which is created in the first backward pass. Those have the same order on all ranks."""
        return BucketAverager(
            JobLink(self._wrapper.process_group),
            self._settings.chosen_compression,
            has_residuals=not self._settings.without_residual,
        )

    def replace(self, state: Any, hook: Hook) -> None:
        """Passes all further buckets to another hook."""
        self._replacement = state, hook
        vars(self).pop("averager", None)

    @uncompiled
    def average(self, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Starts averaging a bucket, and returns the future of its mean."""
        if self._replacement is not None:
            state, hook = self._replacement
            return hook(state, bucket)
        if torch_private.leaves_out_joined_ranks(self._wrapper):
            self._weigh_by_active_ranks(bucket.buffer())
        return self.averager.average(bucket)

    def _weigh_by_active_ranks(self, buffer: torch.Tensor) -> None:
        """Scales a bucket so that its mean counts only the ranks that still have batches. It is collective."""
        group = self._wrapper.process_group
        is_active = torch_private.current_backward_pass() != -1
        num_active = torch.full([], float(is_active), dtype=torch.float32, device=buffer.device)
        group.allreduce([num_active]).wait()
        buffer.detach().mul_(group.size() / num_active)


def _say_format(compression: Compression, model: str) -> None:
    if compression.is_none:
        promises.say_in_next_pass(f"the gradients are not rounded, so you get {model}")
    elif not compression.is_auto:  # The chooser speaks for itself.
        promises.say_in_next_pass(f"the gradients travel as {compression.name}, so you get nearly {model}")


def _obstacle_in(wrapper: DistributedDataParallel) -> str:
    """Returns why the wrapper cannot have the hook, or ""."""
    if wrapper.is_multi_device_module:
        return "the script's model spans several devices"
    return wrappers.obstacle_to_hook(wrapper)


def _divide_small_model(wrapper: DistributedDataParallel, trained: Sequence[nn.Parameter]) -> None:
    """Gives a small model several buckets, so that some overlap the backward pass, unless the script has set a size."""
    model_bytes = sum(parameter.nbytes for parameter in trained)
    num_bytes = max(model_bytes // MIN_BUCKETS, _MIN_BUCKET_BYTES)
    gains_buckets = num_bytes < min(model_bytes, wrapper.bucket_bytes_cap)
    # The new reducer takes the parameters that are trainable now.
    is_unchanged = set(trained) == set(wrappers.trainable_in(wrapper))
    if torch_private.has_default_buckets(wrapper) and gains_buckets and is_unchanged:
        # A trainer's first forward pass may be an evaluation in inference mode.
        with torch.inference_mode(False):
            torch_private.resize_buckets(wrapper, num_bytes)
