"""Compares the states from which the ranks start, which differ if only one host had a checkpoint before the job."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import NamedTuple

import torch

from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime import local_files
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.engine.collectives.coordinator import Coordinator
from pushreduce.engine.notices import say_above_bars
from pushreduce.engine.speed.step_clock import steps_in_state
from pushreduce.integrations.ddp.checkpoints import Checkpoints


class ResumePoint(NamedTuple):
    """The state from which a rank's optimizer starts."""

    num_loads: int = 0
    """The number of times that the script has called the optimizer's `load_state_dict`."""
    num_steps: float = 0.0
    """The step count in the loaded state. It is 0 for an optimizer that does not count its steps."""
    file: str = ""
    """The last file that the script had read when the state was loaded."""

    def after_loading(self, optimizer: torch.optim.Optimizer, file: str) -> ResumePoint:
        """Returns the resume point after a further call of `load_state_dict`."""
        return ResumePoint(self.num_loads + 1, steps_in_state(optimizer), file)


def compare(coordinator: Coordinator, resume_point: ResumePoint, checkpoints: Checkpoints) -> None:
    """Tells the user before the first step if the ranks start differently, or have restarted. It is collective.

    Raises:
        UsageError: If the ranks' optimizers have resumed from different steps.
    """
    rank = coordinator.communicator.rank
    rendezvous = client().rendezvous if has_agent() else None
    own_host = rendezvous.hosts[rank] if rendezvous else socket.gethostname()
    own_loaded = local_files.still_there(checkpoints.loaded)
    starts = coordinator.all_gather_object("the first step", (resume_point, own_host, own_loaded))
    checkpoints.note_comparison()
    _refuse_differing([point for point, _, _ in starts], [host for _, host, _ in starts])
    warnings = (
        local_files.differing_checkpoint(own_loaded, own_host, loaded, host)
        for _, host, loaded in starts
        if host != own_host
    )
    warnings_by_rank = coordinator.all_gather_object(
        "the comparison of checkpoints", next(filter(None, warnings), "")
    )
    is_printing = client().assignment.local_rank == 0 if has_agent() else rank == 0
    if is_printing and any(warnings_by_rank):
        say_above_bars(f"pushreduce: {next(filter(None, warnings_by_rank))}")
    if is_printing and has_agent() and client().assignment.is_restart:
        say_above_bars(f"pushreduce: {_line_after_restart(resume_point, list(own_loaded))}")


def _refuse_differing(resume_points: Sequence[ResumePoint], hosts: Sequence[str]) -> None:
    """Raises UsageError unless all ranks' resume points have the same step count and number of loads.

    The points and hosts are in rank order. The number of loads matters for an optimizer that counts no steps, like SGD.
    """
    progress = [(point.num_steps, point.num_loads) for point in resume_points]
    ahead = progress.index(max(progress))
    behind = progress.index(min(progress))
    if ahead == behind:  # The largest and the smallest are found at the same rank only if all are equal.
        return
    checkpoint = resume_points[ahead].file or "a checkpoint"
    other = "from an earlier one" if resume_points[behind].num_steps else "not"
    raise UsageError(
        f"rank {ahead} has resumed from {checkpoint}, but rank {behind} has {other}, {local_files.NO_SHARED_DISK}: "
        f"copy that checkpoint from {hosts[ahead]} to {hosts[behind]}, put it in a folder that all hosts share, or "
        "remove it to start afresh"
    )


def _line_after_restart(resume_point: ResumePoint, files: Sequence[str]) -> str:
    """Returns a line that says from where a restarted script goes on."""
    if resume_point.num_loads:
        step = f" at step {resume_point.num_steps:.0f}" if resume_point.num_steps else ""
        return f"the script resumes from {resume_point.file or 'a checkpoint'}{step}, and repeats any later steps"
    if files:
        return f"the script goes on from the weights in {files[-1]} with a new optimizer, and repeats any later steps"
    return (
        "warning: after its restart, the script has loaded no checkpoint with torch.load, so it probably starts from "
        "the beginning"
    )
