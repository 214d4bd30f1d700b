"""Connects a communication hook through the running job of pushreduce, which also times and reports its work."""

from __future__ import annotations

import itertools
from contextlib import AbstractContextManager
from typing import Literal

import torch
import torch.distributed as dist

from pushreduce.algorithms.auto.explanation import same_as
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.algorithms.worker.hook_link import HookLink
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.interface.part_averaging import averaging_among
from pushreduce.communication.runtime import launch
from pushreduce.communication.torch_distributed.group_averaging import GroupAveraging
from pushreduce.compression.bit_chooser import BitChooser
from pushreduce.compression.setting import WIDTHS
from pushreduce.gradients.hooks import promises
from pushreduce.optimizer import process
from pushreduce.optimizer.collectives.group_calls import GroupCalls

_numbers = itertools.count()
"""Numbers the hooks, whose averages must not have the same names."""


class JobLink(HookLink):
    """The link of a group with all ranks of the job, or with the replicas of a shard.

    All ranks must create their links in the same order.

    If the group is NCCL's, it carries the gradients. Beside gloo, compressed ones take the job's connections. Otherwise
    all do, so they are encrypted if the job is.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._ranks = process.own_communicator()
        self._coordinator = coordinator_of(self._ranks)
        averaging = averaging_among(self._ranks, dist.get_process_group_ranks(group))
        if not isinstance(group, GroupCalls):
            averaging = GroupAveraging(group, beside=averaging)
        super().__init__(group, averaging, self._ranks, f"hook.{next(_numbers)}")

    def timing(
        self, cause: Literal["link", "arithmetic"], device: torch.device
    ) -> AbstractContextManager[None]:
        return self._coordinator.stopwatch.waiting(cause, device)

    def meet(self) -> None:
        """Waits for all ranks without a time limit, because rank 0 may prepare the data for hours."""
        self._coordinator.barrier("the first backward()")

    def count_round(self) -> None:
        self._coordinator.count_round()

    def wait(self, handle: Handle) -> torch.Tensor:
        # Polling would make the CPU wait for NCCL, and the coordinator does not see the calls of torch's groups.
        if isinstance(self.group, GroupCalls):
            self._coordinator.wait_in_round(handle.done)
        return handle.wait()

    def announce(self, chooser: BitChooser) -> None:
        if sentence := chooser.announcement(self.reference):
            # The chooser does not know that the user may have let the hosts differ.
            promises.say(sentence.replace(f"the same model as {self.reference}", same_as(self.reference)))
            if chooser.bits < max(WIDTHS):
                self._ranks.explain_slow_link()
        if (advice := chooser.advice()) and launch.is_under_ddp():
            promises.say(advice)
