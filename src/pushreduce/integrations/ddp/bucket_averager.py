"""Passes the buckets of DDP's backward passes to `GradientBuckets`, and completes the futures for which DDP waits.

The buckets of one pass form a round. DDP hands them over in the same order on all ranks, and every collective call is
started from the hook itself, so those calls have one order too. The last bucket's hook waits for the whole round.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Literal, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

from pushreduce import torch_private
from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.communicator import Handle
from pushreduce.communication.interface.errors import UsageError
from pushreduce.compression.bit_chooser import BitChooser
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.error_feedback import shaped_like, views_of
from pushreduce.compression.setting import Compression
from pushreduce.engine.collectives.group_calls import GroupCalls
from pushreduce.engine.notices import say_above_bars
from pushreduce.engine.uncompiled import uncompiled

REFERENCE = "DDP's"


class HookLink:
    """The way in which a hook reaches the other ranks and the user. A job of pushreduce's overrides the methods.

    Args:
        group: The process group of the DDP wrapper.
        name: The prefix of the averages' names.
    """

    def __init__(self, group: dist.ProcessGroup, averaging: Averaging, name: str = "gradients") -> None:
        self.group = group
        self.averaging = averaging
        self.name = name

    def timing(
        self, cause: Literal["link", "arithmetic"], device: torch.device
    ) -> AbstractContextManager[None]:
        """Returns a context for work that one machine would not have."""
        return nullcontext()

    def meet(self) -> None:
        """Runs before the first average."""

    def count_round(self) -> None:
        """Runs when this rank has all buckets of a round, before it waits for any."""

    def wait(self, handle: Handle) -> torch.Tensor:
        """Returns the result of one of the round's averages."""
        return handle.wait()

    def announce(self, chooser: BitChooser) -> None:
        """Tells the user which model to expect, if the chooser has a new width to announce."""
        if (sentence := chooser.announcement(REFERENCE)) and self.averaging.rank == 0:
            say_above_bars(f"pushreduce: {sentence}")


class _Bucket(NamedTuple):
    """A bucket whose mean DDP is waiting for."""

    buffer: torch.Tensor
    parameters: list[torch.Tensor]
    future: torch.futures.Future[torch.Tensor]
    work: Any
    """The group's own all-reduce of a bucket that no format suits, or None."""


class BucketAverager:
    """One rank's side of the communication hook of one DDP wrapper. The constructor does not communicate.

    Args:
        has_residuals: See `GradientBuckets`.
    """

    def __init__(self, link: HookLink, compression: Compression, *, has_residuals: bool = True) -> None:
        self._link = link
        self._parameters: list[torch.Tensor] = []
        self._indices: dict[torch.Tensor, int] = {}
        """The place of each parameter in `_parameters`. DDP regroups its buckets, so their numbers identify nothing."""
        self._buckets = GradientBuckets(
            link.averaging,
            self._parameters,
            compression,
            name=link.name,
            has_residuals=has_residuals,
            guards_spikes=True,
        )
        self._round: list[_Bucket] = []
        self._in_round: set[torch.Tensor] = set()
        """The parameters of the buckets in `_round`."""
        self._is_first_round = True
        self._watched_passes: set[int] = set()
        """The backward passes at whose end the round is checked."""
        self._never_used: set[torch.Tensor] = set()
        """The parameters that a static graph does not use."""
        self._loaded: dict[str, Any] | None = None
        """A state that waits for the first round, which shows the parameters."""

    @property
    def chooser(self) -> BitChooser | None:
        """The chooser of the bits, if they are not fixed."""
        return self._buckets.chooser

    def average(self, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Starts averaging a bucket, and returns the future of its mean. It is collective."""
        buffer = bucket.buffer()
        if buffer.is_cuda and torch.cuda.is_current_stream_capturing():
            return self._average_in_graph(bucket)
        future: torch.futures.Future[torch.Tensor] = torch.futures.Future(
            devices=[] if buffer.is_cpu else [buffer.device]
        )
        parameters = bucket.parameters()
        with self._working_on(buffer.device):
            if not self._in_round.isdisjoint(parameters):  # An error has ended an earlier pass.
                self._discard_round()
            self._add(buffer, parameters, future)
            backward_pass = torch_private.current_backward_pass()
            # A static graph sends its first gradients after the pass, and does not mark the last bucket.
            if backward_pass != -1 and torch_private.current_autograd_node() is None:
                self._never_used.update(parameter for parameter in parameters if parameter.grad is None)
                self._end_round()
            elif bucket.is_last():
                self._end_round()
            # A rank that has run out of batches under `join()` sends zeros outside any pass.
            elif backward_pass != -1 and backward_pass not in self._watched_passes:
                self._watched_passes.add(backward_pass)
                torch_private.at_end_of_backward_pass(self._at_end_of_pass)
        return future

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's live residuals by parameter index, each in its parameter's shape."""
        if self._loaded is not None:
            return self._loaded
        residuals = self._buckets.state_dict()["rests"]
        return {
            "shapes": [list(parameter.shape) for parameter in self._parameters],
            "residuals": {i: shaped_like(self._parameters[i], residual) for i, residual in residuals.items()},
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Replaces the residuals, now or in the first round. It does not communicate.

        Raises:
            UsageError: If the state belongs to another model.
        """
        if self._is_first_round:
            self._loaded = state
            return
        self._loaded = None
        residuals = state["residuals"]
        if residuals and state["shapes"] != [list(parameter.shape) for parameter in self._parameters]:
            raise UsageError(
                "the loaded CompressionState belongs to a model with other trainable parameters: use a new one"
            )
        self._buckets.load_state_dict({"rests": residuals})

    @contextmanager
    def _working_on(self, device: torch.device) -> Iterator[None]:
        """Returns a context without the script's autocast, in which an error also reaches the round's futures."""
        try:
            with torch.no_grad(), torch.autocast(device.type, enabled=False):
                yield
        except Exception as error:
            for bucket in self._round:
                if not bucket.future.done():
                    bucket.future.set_exception(error)  # type: ignore[arg-type]
            self._forget_round()
            raise

    # -- sending ---------------------------------------------------------------------------------------------------

    def _average_in_graph(self, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Averages as DDP does, because a CUDA graph replays neither the timers nor the messages of the host."""
        if isinstance(self._link.group, GroupCalls):
            raise UsageError(
                "a CUDA graph of backward() can average only through NCCL: give the script torch's own group with "
                "--trusted-network, or do without that graph"
            )
        return allreduce_hook(self._link.group, bucket)

    def _add(
        self, buffer: torch.Tensor, parameters: list[torch.Tensor], future: torch.futures.Future[torch.Tensor]
    ) -> None:
        work = None
        if not self._suits_formats(buffer, parameters):
            work = self._link.group.allreduce([buffer.div_(self._link.group.size())])
        self._round.append(bucket := _Bucket(buffer, parameters, future, work))
        self._in_round.update(parameters)
        # The choice of bits and a loaded state need all parameters. DDP itself rarely overlaps its first pass.
        if work is None and not self._is_first_round:
            self._number(parameters)
            self._send(bucket)

    def _suits_formats(self, buffer: torch.Tensor, parameters: Sequence[torch.Tensor]) -> bool:
        """Returns whether the buffer holds real, dense gradients in the dtype and the strides of their parameters."""
        return not buffer.is_sparse and all(
            parameter in self._indices or (parameter.dtype == buffer.dtype and _is_real_and_dense(parameter))
            for parameter in parameters
        )

    def _number(self, parameters: Sequence[torch.Tensor]) -> None:
        for parameter in parameters:
            if parameter not in self._indices:
                self._indices[parameter] = len(self._parameters)
                self._parameters.append(parameter)

    def _send(self, bucket: _Bucket) -> None:
        buffer = bucket.buffer.detach()
        # DDP's own `gradients()` has the wrong strides for a parameter in channels_last.
        views = views_of(buffer, bucket.parameters)
        gradients = {self._indices[each]: view for each, view in zip(bucket.parameters, views, strict=True)}
        with self._link.timing("arithmetic", buffer.device):
            self._buckets.send(gradients, buffer=buffer)

    def _send_first_round(self) -> None:
        held = [bucket for bucket in self._round if bucket.work is None]
        for bucket in reversed(held):  # This is the model's order, whatever the size of the buckets.
            self._number(bucket.parameters)
        self._is_first_round = False
        if self._loaded is not None:
            self.load_state_dict(self._loaded)
        self._link.meet()
        for bucket in held:
            self._send(bucket)

    # -- the end of a round ----------------------------------------------------------------------------------------

    @uncompiled
    def _at_end_of_pass(self) -> None:
        """Ends the round if DDP has skipped its last bucket, which it may if none of those parameters is used."""
        if not self._round:
            return
        # The pass of a re-entrant checkpoint ends inside a node of the outer pass, which brings further buckets.
        is_inner_pass = torch_private.current_autograd_node() is not None
        if is_inner_pass and not self._has_all_of_static_graph():
            return
        with self._working_on(self._round[0].buffer.device):
            self._end_round()

    def _has_all_of_static_graph(self) -> bool:
        """Returns whether the round lacks only parameters that a static graph never uses."""
        return bool(self._never_used) and self._indices.keys() <= self._in_round | self._never_used

    def _end_round(self) -> None:
        self._link.count_round()
        if self._is_first_round:
            self._send_first_round()
        with self._link.timing("link", self._round[0].buffer.device):
            means = self._buckets.wait(self._link.wait)
            for bucket in self._round:
                # Gloo returns the sum of a sparse tensor in new memory.
                mean = bucket.buffer if bucket.work is None else bucket.work.get_future().wait()[0]
                bucket.future.set_result(mean)
        self._forget_round()
        if self._buckets.compressed_indices and torch_private.current_backward_pass() != -1:
            self._keep_discarded_later(means)
        if self.chooser is not None:
            self._link.announce(self.chooser)

    def _keep_discarded_later(self, means: dict[int, torch.Tensor]) -> None:
        """Returns to the residuals the means of the parameters that no rank has used, which DDP discards."""
        unused = {index: mean for index, mean in means.items() if self._parameters[index].grad is None}

        @uncompiled
        @torch.no_grad()
        def keep() -> None:
            self._buckets.keep_in_residuals(
                {index: mean for index, mean in unused.items() if self._parameters[index].grad is None}
            )

        # DDP writes `.grad` in a callback that it has yet to add, so `keep` must be added after that.
        if unused:
            torch_private.at_end_of_backward_pass(partial(torch_private.at_end_of_backward_pass, keep))

    def _forget_round(self) -> None:
        self._round = []
        self._in_round.clear()
        self._watched_passes.clear()

    def _discard_round(self) -> None:
        self._end_round()
        self._buckets.reset_residuals()


def _is_real_and_dense(parameter: torch.Tensor) -> bool:
    return parameter.is_floating_point() and bool(torch.ops.aten.is_non_overlapping_and_dense(parameter))
