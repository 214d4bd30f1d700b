"""Chooses the candidate that is expected to reach a given loss soonest, and says why.

`decide` is the rule. `Chooser` gives it the measured times of a job, and `pushreduce plan` those of a cluster file.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from operator import truediv
from typing import Any

import torch
from torch import nn

from pushreduce.algorithms.auto.candidates import (
    ALL_REDUCE,
    MAX_BLOCKED_SHARE,
    Candidate,
    all_streaming,
    evidence_for,
    relative_steps,
    too_many_workers,
    whitening_helps,
)
from pushreduce.algorithms.auto.measurement import Link, measure_arithmetic, measure_link, spare_bytes
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.communication.interface.communicator import Communicator

_OVERLAPPED_SHARE = 0.2
"""The share of a step for which all-reduce SGD's transfers are taken to run beside the backward pass."""
_NEGLIGIBLE_SECONDS = 0.02
"""An all-reduce that is faster than this takes no longer than the arithmetic that would hide it."""
_MAX_EXTRA_COPIES = 4
"""No candidate needs more copies of the float32 weights than this, with its intermediate results."""
_NEGLIGIBLE_MEMORY_SHARE = 0.05
_LOCAL_OPTIMIZER = re.compile(
    r"(Distributed|Fused|Hybrid|Paged|DeepSpeedCPU)*(Adam|SGD)W?(\d+bit|Fp8)?|SingleDeviceMuon(WithAuxAdam)?"
    r"|(Fused|Paged)?(?i:Lion|Lamb|Lars|Adafactor|Adagrad|AdaBelief|Adan|AdEMAMix|RMSprop(TF)?|SOAP)(\d+bit)?"
)
"""Other libraries' optimizers that are known to take a step by themselves. An unknown one may share the matrices out
among the ranks, as many called Muon do, or overwrite the weights from a hidden copy. Both need averaged gradients.
"""


@dataclass(frozen=True)
class Decision:
    candidate: Candidate
    blocked_share: float
    """The share of their time for which workers are predicted to wait."""
    lost_seconds: float
    """The time that waiting and the candidate's arithmetic are predicted to add to a step."""


def decide(
    link: Link,
    candidates: Sequence[Candidate],
    num_elements: int,
    num_workers: int,
    step_seconds: float,
    arithmetic_seconds: float,
    num_passes: int = 1,
) -> Decision:
    """Takes that of all-reduce SGD and `candidates` whose step time times its `relative_steps` is the smallest.

    Args:
        arithmetic_seconds: the time of a candidate's compression and outer step for the whole model.
        step_seconds, num_passes: see `Chooser.choose`.
    """
    seconds = link.average_seconds(num_elements) * max(num_passes, 1)
    blocked = max(seconds - _OVERLAPPED_SHARE * step_seconds, 0.0)
    decisions = [Decision(ALL_REDUCE, _share(blocked, step_seconds), blocked)]
    for each in candidates if seconds >= _NEGLIGIBLE_SECONDS else ():
        transfer = link.average_seconds(num_elements / each.num_fragments, each.compression)
        blocked = max(transfer / each.staleness - step_seconds, 0.0)
        decisions.append(
            Decision(each, _share(blocked, step_seconds), blocked + arithmetic_seconds / each.period)
        )
    # Only the link may lengthen the period. Doing so to save arithmetic costs a short run more than it saves.
    by_link = sorted(
        decisions[1:],
        key=lambda each: relative_steps(each.candidate, num_workers) / max(1 - each.blocked_share, 1e-12),
    )
    return min(
        [decisions[0], *by_link[:1]],
        key=lambda each: (step_seconds + each.lost_seconds) * relative_steps(each.candidate, num_workers),
    )


def _share(blocked_seconds: float, compute_seconds: float) -> float:
    return blocked_seconds / (blocked_seconds + compute_seconds) if blocked_seconds > 0 else 0.0


@dataclass(frozen=True)
class Choice:
    candidate: Candidate
    reason: str
    """One line that names the candidate and the measurements that led to it."""
    lost_seconds: float = 0.0
    """See `Decision`."""
    warning: str = ""
    """See `Chooser.with_warning`."""
    link: Link | None = field(default=None, compare=False)
    """The measured link, if there are several workers."""


class Chooser:
    """Looks at the model and the optimizer, and measures the link. The constructor is collective."""

    def __init__(
        self, communicator: Communicator, model: nn.Module, optimizer: torch.optim.Optimizer
    ) -> None:
        self._communicator, self._model, self._optimizer = communicator, model, optimizer
        self._num_workers = communicator.size
        self._ranks_on_host = communicator.allgather(communicator.local_size)
        self._link: Link | None = None
        self._candidates: list[Candidate] = []
        self._offloads = False
        self.learning_rate = 0.0
        """The highest peak learning rate of any rank, as far as it is known."""
        self.measure_new_model()

    def measure_new_model(self) -> None:
        """Starts afresh with the parameters that are trainable now, but remembers the peak rate. It is collective."""
        self._parameters = [each for each in self._model.parameters() if each.requires_grad]
        self._link = None
        self.measure(has_trained=False)

    def measure(self, *, has_trained: bool) -> None:
        """Finds out whether all GPUs have room for the outer state, and times what depends on that. It is collective.

        Args:
            has_trained: whether the peak memory so far includes a step. Otherwise only a small model is sure to fit.
        """
        self.learning_rate = max(self._communicator.allgather(peak_rate(self._optimizer, self.learning_rate)))
        if self._num_workers == 1 or not self._parameters:
            return
        communicator, device = self._communicator, self._parameters[0].device
        num_elements = sum(each.numel() for each in self._parameters)
        room = spare_bytes(device) * (1.0 if has_trained else _NEGLIGIBLE_MEMORY_SHARE)
        offloads = any(communicator.allgather(room < _MAX_EXTRA_COPIES * 4 * num_elements))
        whitens = any(communicator.allgather(self._whitens_at(self.learning_rate)))
        candidates = all_streaming(offload=offloads, whitens=whitens)
        if self._link is not None and candidates == self._candidates:
            return
        self._candidates, self._offloads = candidates, offloads
        place = torch.device("cpu") if offloads else device
        self._link = measure_link(
            communicator, num_elements, device, [each.compression for each in candidates], place
        )
        self._seconds_per_element = measure_arithmetic(
            communicator, num_elements, candidates[0], device, place
        )

    def _whitens_at(self, learning_rate: float) -> bool:
        is_adam = all(
            any("Adam" in base.__name__ for base in type(each).__mro__) for each in parts_of(self._optimizer)
        )
        return whitening_helps(is_adam, learning_rate)

    def placed(self, settings: dict[str, Any]) -> dict[str, Any]:
        """Returns the settings of an earlier choice, with offloading if the last measurement calls for it."""
        can_offload = settings.get("outer") == "whitened" or settings.get("low_memory")
        return settings | {"offload": True} if self._offloads and can_offload else settings

    def warning_about(self, algorithm: str, settings: dict[str, Any]) -> str:
        """Returns a warning if an earlier choice was made for fewer workers and does not suit these, or else ""."""
        is_muon = any("Muon" in type(each).__name__ for each in parts_of(self._optimizer))
        return too_many_workers("muon" * is_muon, algorithm, settings, self._num_workers)

    def choose(
        self, step_seconds: float, parameters: Sequence[nn.Parameter] | None = None, num_passes: int = 1
    ) -> Choice:
        """Returns the choice for steps that take this long without communication. It is the same on all ranks.

        Args:
            parameters: those that the algorithm will synchronise. The default is all trainable ones.
            num_passes: the backward passes in a step after which all-reduce SGD would average the gradients.
        """
        if self._link is None:
            return _choice(ALL_REDUCE, "there is only one worker")
        parameters = self._parameters if parameters is None else parameters
        num_elements = sum(each.numel() for each in parameters)
        arithmetic_seconds = self._seconds_per_element * num_elements
        seconds = self._link.average_seconds(num_elements)
        repeats = f" (for each of {num_passes} backward passes, unless you use no_sync())" * (num_passes > 1)
        facts = f"an all-reduce takes {_duration(seconds)}{repeats} and a step {_duration(step_seconds)}"
        job = num_elements, self._num_workers, step_seconds, arithmetic_seconds, num_passes
        decision = decide(self._link, self._candidates, *job)
        unknown = [type(each).__name__ for each in parts_of(self._optimizer) if not _is_local(type(each))]
        if unknown and decision.candidate is not ALL_REDUCE:
            because = (
                f"{unknown[0]} may need averaged gradients, although {facts}: if it does not communicate, try "
                f"`{decision.candidate.options}` and compare the loss"
            )
            decision = decide(self._link, [], *job)
        else:
            because = f"{facts}, {self._explain(decision, seconds)}"
        choice = _choice(decision.candidate, because)
        return replace(choice, lost_seconds=decision.lost_seconds, link=self._link)

    def with_warning(self, choice: Choice, seconds_by_rank: Sequence[float]) -> Choice:
        """Adds a warning if the fastest host alone is predicted to train on more samples per second than the job.

        Args:
            seconds_by_rank: the time of each rank's step without communication.
        """
        if self._ranks_on_host[0] == self._num_workers or min(seconds_by_rank) <= 0:
            return choice
        alone = max(map(truediv, self._ranks_on_host, seconds_by_rank))
        speed_up = self._num_workers / (max(seconds_by_rank) + choice.lost_seconds) / alone
        if speed_up >= 1:
            return choice
        is_uneven = self._num_workers / max(seconds_by_rank) < alone
        remedy = "leave out the slowest host" if is_uneven else "accumulate gradients over more batches"
        return replace(
            choice,
            warning=f"warning: this job is predicted to reach only {math.floor(100 * speed_up)} % of the throughput of "
            f"its fastest host alone: {remedy}, or train on the fastest host",
        )

    def _explain(self, decision: Decision, all_reduce_seconds: float) -> str:
        best, share = decision.candidate, decision.blocked_share
        waits = f"and no setting is expected to finish sooner, although this one waits {100 * share:.0f} % of the time"
        if best is ALL_REDUCE:
            if share <= MAX_BLOCKED_SHARE:
                return "so the link is fast enough"
            is_short = all_reduce_seconds < _NEGLIGIBLE_SECONDS
            return "and hiding such a short wait would cost about as much as it saves" if is_short else waits
        why = waits if share > MAX_BLOCKED_SHARE else "and this setting hides the communication"
        memory = ", with its state in host memory because a GPU has no room for it" * self._offloads
        return f"{why}{memory} ({evidence_for(best, self._num_workers)})"


def peak_rate(optimizer: torch.optim.Optimizer, earlier: float = 0.0) -> float:
    """Returns the peak learning rate of the largest parameter group, as far as it can be known.

    Args:
        earlier: an earlier result. It counts unless one of torch's schedulers has recorded its peak in the group.
    """
    return max(scheduled_peak(optimizer) or earlier, current_rate(optimizer))


def scheduled_peak(optimizer: torch.optim.Optimizer) -> float:
    """Returns the peak rate that one of torch's schedulers has recorded in the largest parameter group, or 0."""
    group = _largest_group(optimizer)
    return max(float(group.get(key, 0.0)) for key in ("initial_lr", "max_lr"))


def current_rate(optimizer: torch.optim.Optimizer) -> float:
    """Returns the learning rate of the largest parameter group."""
    return float(_largest_group(optimizer).get("lr") or 0.0)


def _largest_group(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """A group that a rate of 0 holds still says nothing about training, so it counts only if all groups are such."""
    groups = optimizer.param_groups
    training = [group for group in groups if any(group.get(key) for key in ("lr", "initial_lr", "max_lr"))]
    return max(training or groups, key=lambda group: sum(each.numel() for each in group["params"]))


def _is_local(optimizer_class: type) -> bool:
    return any(
        (each.__module__.startswith("torch.optim") and each is not torch.optim.Optimizer)
        or _LOCAL_OPTIMIZER.fullmatch(each.__name__)
        for each in optimizer_class.__mro__
    )


def _duration(seconds: float) -> str:
    return (
        f"{1e3 * seconds:.3g} ms"
        if seconds < 0.9995
        else f"{seconds:.{max(0, 2 - int(math.log10(seconds)))}f} s"
    )


def _choice(candidate: Candidate, because: str) -> Choice:
    return Choice(candidate, f"auto chose `{candidate.options}`, because {because}")
