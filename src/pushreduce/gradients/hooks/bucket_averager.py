"""Passes the buckets of DDP's backward passes to `GradientBuckets`, and completes the futures for which DDP waits.

The buckets of one pass form a round. DDP hands them over in the same order on all ranks, and the hook itself starts
their averages, so those have one order too. Each future completes by itself. The round ends after the pass, where DDP
waits too. Only the first pass waits in the hook, while the ranks connect and measure their link.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

from pushreduce import torch_private
from pushreduce.algorithms.worker.hook_link import OTHER_MODEL, HookLink
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.stages import Notifying
from pushreduce.compression.bit_chooser import BitChooser
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.error_feedback import shaped_like
from pushreduce.compression.round_timer import WaitTimer
from pushreduce.compression.setting import Compression
from pushreduce.optimizer.collectives.group_calls import GroupCalls
from pushreduce.uncompiled import uncompiled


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
        self._stored_order: list[int] = []
        """Those places in the order of a stored state. That is the model's, whatever the size of the first buckets."""
        self.buckets = GradientBuckets(
            link.averaging,
            self._parameters,
            compression,
            name=link.name,
            has_residuals=has_residuals,
            control=link.control,
        )
        self.waits = WaitTimer(link.averaging.clock)
        self._in_round: set[torch.Tensor] = set()
        """The parameters of this round's buckets."""
        self._left_to_round: list[tuple[torch.futures.Future[torch.Tensor], torch.Tensor]] = []
        """The futures and the buffers of the buckets whose format gives their means only at the end of the round."""
        self._has_last_bucket = self._has_met = False
        self._watched_passes: set[int] = set()
        """The backward passes at whose end the round is checked."""
        self._never_used: set[torch.Tensor] = set()
        """The parameters that a static graph does not use."""
        self._loaded: dict[str, Any] | None = None
        """A state that waits for the first pass, which shows the parameters."""

    @property
    def chooser(self) -> BitChooser | None:
        """The chooser of the bits, if they are not fixed."""
        return self.buckets.chooser

    def average(self, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Starts averaging a bucket, and returns the future of its mean. It is collective."""
        buffer = bucket.buffer()
        if buffer.is_cuda and torch.cuda.is_current_stream_capturing():
            return self._average_in_graph(bucket)
        parameters = bucket.parameters()
        backward_pass = torch_private.current_backward_pass()
        with self._working_on(buffer.device):
            if not self._in_round.isdisjoint(parameters):  # An error has ended an earlier pass.
                self._end_round(buffer.device)
                self.buckets.reset_residuals()
            self._in_round.update(parameters)
            future = self._send(bucket, parameters)
            if bucket.is_last():
                self._has_last_bucket = True
                self._link.count_round()
            # A rank that has run out of batches under `join()` sends zeros outside any pass.
            if backward_pass == -1:
                if bucket.is_last():
                    self._end_round(buffer.device, is_idle=True)
            elif torch_private.current_autograd_node() is None:
                # A static graph sends its first gradients after the pass, and does not mark the last bucket.
                self._never_used.update(parameter for parameter in parameters if parameter.grad is None)
                self._end_round(buffer.device)
            elif backward_pass not in self._watched_passes:
                self._watched_passes.add(backward_pass)
                torch_private.at_end_of_backward_pass(partial(self._at_end_of_pass, buffer.device))
        return future

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's live residuals, each in its parameter's shape, by their places in `shapes`."""
        residuals = self.buckets.state_dict()["rests"]
        ordered = [(index, self._parameters[index]) for index in self._stored_order]
        return {
            "shapes": [list(parameter.shape) for _, parameter in ordered],
            "residuals": {
                place: shaped_like(parameter, residuals[index])
                for place, (index, parameter) in enumerate(ordered)
                if index in residuals
            },
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Replaces the residuals, now or in the first pass. It does not communicate.

        Raises:
            UsageError: If the state belongs to another model.
        """
        if not self._parameters:
            self._loaded = state if state["residuals"] else None
            return
        if state["residuals"] and len(state["shapes"]) != len(self._parameters):
            raise UsageError(OTHER_MODEL)
        self._loaded = None
        residuals = self._residuals_in(state, len(self._parameters)) if state["residuals"] else {}
        self.buckets.load_state_dict({"rests": residuals})

    def _residuals_in(self, state: dict[str, Any], count: int) -> dict[int, torch.Tensor]:
        """Returns a stored state's residuals for the latest `count` parameters. It lists the earliest last."""
        order = self._stored_order
        first = len(state["shapes"]) - len(order)
        if first < 0 or state["shapes"][first:] != [list(self._parameters[index].shape) for index in order]:
            raise UsageError(OTHER_MODEL)
        places = enumerate(order[:count], first)
        return {index: state["residuals"][place] for place, index in places if place in state["residuals"]}

    @contextmanager
    def _working_on(self, device: torch.device) -> Iterator[None]:
        """Returns a context without the script's autocast, in which an error also reaches the round's futures."""
        try:
            with torch.no_grad(), torch.autocast(device.type, enabled=False):
                yield
        except Exception as error:
            for future, buffer in self._left_to_round:
                _complete(future, buffer, error)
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

    def _send(
        self, bucket: dist.GradBucket, parameters: list[torch.Tensor]
    ) -> torch.futures.Future[torch.Tensor]:
        buffer = bucket.buffer()
        new = [parameter for parameter in parameters if parameter not in self._indices]
        if not self._has_met:
            self._has_met = True
            self._link.meet()
        if buffer.is_sparse or not all(map(_is_real_and_dense, new)):
            return allreduce_hook(self._link.group, bucket)
        self._number(new, is_last=bucket.is_last())
        with self._link.timing("arithmetic", buffer.device):
            handle = self.buckets.send_in_place(
                tuple(map(self._indices.__getitem__, parameters)), buffer.detach()
            )
        future: torch.futures.Future[torch.Tensor] = torch.futures.Future(
            devices=[] if buffer.is_cpu else [buffer.device]
        )
        if isinstance(handle, Notifying):
            handle.when_done(partial(_complete, future, buffer))
        else:
            self._left_to_round.append((future, buffer))
        return future

    def _number(self, new: Sequence[torch.Tensor], *, is_last: bool) -> None:
        """Takes on a bucket's new parameters, with their part of a loaded state."""
        indices = range(len(self._parameters), len(self._parameters) + len(new))
        self._indices.update(zip(new, indices, strict=True))
        self._parameters += new
        self._stored_order[:0] = indices
        if self._loaded is not None:
            loaded = self._loaded
            self._loaded = None
            self.buckets.add_residuals(self._residuals_in(loaded, len(new)))
            if len(loaded["shapes"]) > len(self._parameters):
                if is_last or not new:
                    raise UsageError(OTHER_MODEL)
                self._loaded = loaded
        if new:
            with self._link.timing("link", new[0].device):
                self.buckets.prepare_in_round(has_all_parameters=is_last)

    # -- the end of a round ----------------------------------------------------------------------------------------

    @uncompiled
    def _at_end_of_pass(self, device: torch.device) -> None:
        """Ends the round, even if DDP has skipped its last bucket, as it may if none of those parameters is used."""
        # The pass of a re-entrant checkpoint ends inside a node of the outer pass, which may bring further buckets.
        is_outermost = torch_private.current_autograd_node() is None
        if self._in_round and (is_outermost or self._has_last_bucket or self._has_all_of_static_graph()):
            with self._working_on(device):
                self._end_round(device)

    def _has_all_of_static_graph(self) -> bool:
        """Returns whether the round lacks only parameters that a static graph never uses."""
        return bool(self._never_used) and self._indices.keys() <= self._in_round | self._never_used

    def _end_round(self, device: torch.device, *, is_idle: bool = False) -> None:
        if not self._has_last_bucket:
            self._link.count_round()
        with self._link.timing("link", device), self.waits.waiting(device):
            means = self.buckets.wait(self._link.wait, is_idle=is_idle)
        for future, buffer in self._left_to_round:
            _complete(future, buffer, None)
        self._forget_round()
        if means and not is_idle:
            self._keep_discarded_later(means)
        if self.chooser is not None:
            self._link.announce(self.chooser)

    def _keep_discarded_later(self, means: dict[int, torch.Tensor]) -> None:
        """Returns to the residuals the means of the parameters that no rank has used, which DDP discards."""
        unused = {index: mean for index, mean in means.items() if self._parameters[index].grad is None}

        @uncompiled
        @torch.no_grad()
        def keep() -> None:
            self.buckets.keep_discarded(
                {index: mean for index, mean in unused.items() if self._parameters[index].grad is None}
            )

        # DDP writes `.grad` in a callback that it may have yet to add, so `keep` must be added after that.
        if unused:
            torch_private.at_end_of_backward_pass(partial(torch_private.at_end_of_backward_pass, keep))

    def _forget_round(self) -> None:
        self._left_to_round = []
        self._has_last_bucket = False
        self._in_round.clear()
        self._watched_passes.clear()


def _complete(
    future: torch.futures.Future[torch.Tensor], mean: torch.Tensor, error: BaseException | None
) -> None:
    if error is None:
        future.set_result(mean)
    else:
        future.set_exception(error)  # type: ignore[arg-type]


def _is_real_and_dense(parameter: torch.Tensor) -> bool:
    return parameter.is_floating_point() and bool(torch.ops.aten.is_non_overlapping_and_dense(parameter))
