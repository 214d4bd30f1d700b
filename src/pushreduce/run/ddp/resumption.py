"""Compares the states from which the ranks start, which differ if only one host had a checkpoint before the job."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Sequence
from typing import NamedTuple

import torch

from pushreduce.algorithms.base.rank_local import kept_apart_by_script
from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime import local_files
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.job import job_facts, own_code
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.optimizer.speed.step_clock import steps_in_state
from pushreduce.run.ddp.checkpoints import Checkpoints
from pushreduce.run.trainers import facts
from pushreduce.run.trainers.loaded_weights import Content, digest_of_weights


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


class Start(NamedTuple):
    """What a rank has loaded before its first step."""

    host: str
    resume_point: ResumePoint
    loaded: dict[str, Content]
    """The checkpoints by their portable names."""
    weights: str
    """A digest of the weights that DDP keeps equal, as they are after any broadcast."""


def compare(
    coordinator: Coordinator,
    resume_point: ResumePoint,
    checkpoints: Checkpoints,
    model: torch.nn.Module,
    *,
    keeps_weights_equal: bool,
) -> None:
    """Checks before the first step that the ranks start alike, and says from where they restart. It is collective.

    Args:
        model: The module inside DDP's wrappers.
        keeps_weights_equal: Whether the job's algorithm does. Otherwise the ranks save different weights.

    Raises:
        UsageError: If the ranks have resumed from different steps, or the hosts have loaded different files.
    """
    ranks = coordinator.communicator
    # The script may have imported modules and opened files since it has started its process group.
    facts.compare(own_code.facts(), ranks, "the comparison of files")
    rendezvous = client().rendezvous if has_agent() else None
    own_host = rendezvous.hosts[ranks.rank] if rendezvous else socket.gethostname()
    loaded = {
        local_files.portable_name(path): content
        for path, content in checkpoints.loaded.items()
        if os.path.exists(path)
    }
    apart = kept_apart_by_script(model)
    weights = digest_of_weights(weight for weight in model.parameters() if weight not in apart)
    own = Start(own_host, resume_point, loaded, weights)
    starts = coordinator.all_gather_object("the first step", own)
    checkpoints.note_comparison()
    _refuse_differing([start.resume_point for start in starts], [start.host for start in starts])
    has_own_weights = bool(apart) or bool(resume_point.num_loads and not keeps_weights_equal)
    checkpoints.may_differ = has_own_weights
    is_exempt = has_own_weights or job_facts.are_differences_allowed()
    own_problem = "" if is_exempt else differing_weights(own, starts)
    problems = coordinator.all_gather_object("the comparison of checkpoints", own_problem)
    if problem := next(filter(None, problems), ""):
        raise UsageError(f"{problem}. {job_facts.OR_ALLOW}")
    if has_agent() and client().assignment.local_rank == 0 and client().assignment.is_restart:
        say_above_bars(f"pushreduce: {_line_after_restart(resume_point, list(loaded))}")


def differing_weights(own: Start, starts: Sequence[Start]) -> str:
    """Returns the error for a checkpoint of another host of which this one has another version or none, or "".

    Ranks may each load a file of their own, or shards with different tensors. Rank 0 may also be the only one that has
    a file of weights, if it has sent them to the others.

    Args:
        starts: Those of all ranks, in rank order.
    """
    here = [item for start in starts if start.host == own.host for item in start.loaded.items()]
    for other in starts:
        for name, content in other.loaded.items():
            if other.host == own.host or any(content.weights == known.weights for _, known in here):
                continue
            if any(
                _role_of(name) == _role_of(path) and content.layout == known.layout for path, known in here
            ):
                return local_files.different_weights(name, own.host, other.host)
            is_sent = other is starts[0] and own.weights == other.weights and not content.has_more
            has_own_file = len(dict(here)) >= len(other.loaded)
            if not (is_sent or has_own_file or os.path.exists(name)):
                return (
                    f"{other.host} has loaded {name}, which {own.host} lacks, {local_files.NO_SHARED_DISK}: copy it "
                    "to all hosts"
                )
    return ""


def _role_of(name: str) -> str:
    """Returns what the names of one checkpoint have in common on all hosts.

    Outside the working directory, each host may keep it in another folder. A number in that folder's name may be a
    rank's, as in `/checkpoints/rank1/model.pt`.
    """
    if not os.path.isabs(name):
        return name
    folder, file = os.path.split(name)
    return os.path.join(re.sub(r"\D", "", os.path.basename(folder)), file)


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
