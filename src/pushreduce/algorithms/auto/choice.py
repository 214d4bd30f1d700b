"""Chooses the candidate that is expected to reach a given loss soonest, and says why.

`decide` is the rule. `Chooser` gives it the measured times of a job, and `pushreduce plan` those of a cluster file.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from operator import truediv
from typing import Any, Literal

import torch
from torch import nn

from pushreduce.algorithms.auto.candidates import (
    ALL_REDUCE,
    MAX_BLOCKED_SHARE,
    Candidate,
    all_streaming,
    evidence_for,
    is_lean,
    relative_steps,
    too_many_workers,
    with_low_floor,
)
from pushreduce.algorithms.auto.measurement import (
    Link,
    measure_arithmetic,
    measure_link,
    measure_links_of_hosts,
    measure_within_hosts,
    obstacle_within_hosts,
    spare_bytes,
)
from pushreduce.algorithms.auto.speeds import EQUAL, Speeds, speeds_of
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.communication.interface.communicator import Communicator, HostSplit
from pushreduce.communication.interface.errors import UsageError

OVERLAPPED_SHARE = 0.2
"""The share of a step for which all-reduce SGD's transfers are taken to run beside the backward pass."""
NEGLIGIBLE_SECONDS = 0.02
"""An all-reduce that is faster than this takes no longer than the arithmetic that would hide it."""
_NOISE_IN_SPEEDS = 1.25
"""Step times that differ by less than this factor, or by less than `NEGLIGIBLE_SECONDS`, are taken to be equal."""
_MAX_FAST_RATIO = 1.5
"""A worker keeps up with the fastest if its steps take at most this many times as long."""
_MAX_EXTRA_COPIES = 4
"""No candidate needs more copies of the float32 weights than this, with its intermediate results."""
_NEGLIGIBLE_MEMORY_SHARE = 0.05
_MAX_PLAIN_MOMENTUM, _MAX_NESTEROV_MOMENTUM = 0.5, 0.9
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
    *,
    speeds: Speeds = EQUAL,
    may_all_reduce: bool = True,
    host_seconds: float = 0.0,
) -> Decision:
    """Takes that of all-reduce SGD and `candidates` whose step time times its `relative_steps` is the smallest.

    Args:
        arithmetic_seconds: the time of a candidate's compression and outer step for the whole model.
        step_seconds, num_passes: see `Chooser.choose`.
        speeds: those of the workers, if `candidates` let each take its own pace.
        host_seconds: the time that the exchange within a host adds to each step of the `candidates`.
    """
    seconds = link.average_seconds(num_elements) * max(num_passes, 1)
    blocked = max(seconds - OVERLAPPED_SHARE * step_seconds, 0.0)
    decisions = [Decision(ALL_REDUCE, _share(blocked, step_seconds), blocked)]
    is_needless = seconds < NEGLIGIBLE_SECONDS and speeds == EQUAL and may_all_reduce
    for each in () if is_needless else candidates:
        transfer = link.average_seconds(num_elements / each.num_fragments, each.compression)
        blocked = max(transfer / each.staleness - step_seconds - host_seconds, 0.0)
        lost = blocked + arithmetic_seconds / each.period + host_seconds
        decisions.append(Decision(each, _share(blocked, step_seconds + host_seconds), lost))

    def price(decision: Decision) -> float:
        gain = 1.0 if decision.candidate is ALL_REDUCE else speeds.gain
        return relative_steps(decision.candidate, num_workers, speeds.ratio) / gain

    # Only the link may lengthen the period. Doing so to save arithmetic costs a short run more than it saves.
    by_link = sorted(
        decisions[1:],
        key=lambda each: price(each) / max(1 - each.blocked_share, 1e-12),
    )
    return min(
        [*decisions[:may_all_reduce], *by_link[:1]],
        key=lambda each: (step_seconds + each.lost_seconds) * price(each),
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
    num_fast_ranks: int | None = None
    """The ranks that keep up with the fastest, if some at their own pace do not."""
    seconds_by_rank: Sequence[float] = field(default=(), compare=False)
    """The time in which each rank would compute a whole global batch, if the ranks divide those."""


class Chooser:
    """Looks at the model, the optimizer and the hosts, and measures the link. The constructor is collective.

    Args:
        pace: "own" if every worker must take its own pace, "equal" if none may, and "any" if the caller can do both.
    """

    _can_all_reduce, _for_one_worker = True, ALL_REDUCE
    is_timed = False
    """Whether the step times that it gets are measured, and not assumed."""

    def __init__(
        self,
        communicator: Communicator,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        pace: Literal["equal", "own", "any"] = "equal",
    ) -> None:
        self._communicator, self._model, self._optimizer = communicator, model, optimizer
        self._pace = pace
        self._ranks_on_host = communicator.allgather(communicator.local_size)
        self._has_large_hosts = 1 < max(self._ranks_on_host) < communicator.size
        self._split = self._split_by_host()
        self._hosts: HostSplit | None = None
        """It is None unless the hosts are the workers of the candidates for slow links."""
        self._obstacle = ""
        """Why hosts with several ranks cannot be those workers, in words."""
        self._link: Link | None = None
        self._offloads = self._may_oscillate = False
        self.measure_new_model()

    def _split_by_host(self) -> HostSplit | None:
        communicator = self._communicator
        if not (self._has_large_hosts and communicator.can_split_by_host):
            return None
        hosts = group_of(communicator).split_by_host(communicator)
        return hosts if 0 < max(hosts.host_of_rank) < communicator.size - 1 else None

    @property
    def _num_workers(self) -> int:
        return max(self._hosts.host_of_rank) + 1 if self._hosts else self._communicator.size

    @property
    def _device(self) -> torch.device:
        """The device of the weights that the algorithm works on."""
        return self._parameters[0].device

    @property
    def _unknown_optimizers(self) -> list[str]:
        """The names of those that may need averaged gradients."""
        return [type(each).__name__ for each in parts_of(self._optimizer) if not _is_local(type(each))]

    def _measure_within(self, hosts: HostSplit) -> tuple[str, float]:
        """Returns why a host's ranks cannot be one worker, or else their time per element for the exchange."""
        job = self._communicator, hosts, self._parameters
        obstacle = obstacle_within_hosts(*job)
        return obstacle, 0.0 if obstacle else measure_within_hosts(*job)

    def _spare_copies(self, *, has_trained: bool) -> float:
        """Returns how many copies of the float32 weights every GPU has room for."""
        room = spare_bytes(self._device) * (1.0 if has_trained else _NEGLIGIBLE_MEMORY_SHARE)
        num_bytes = 4 * sum(each.numel() for each in self._parameters)
        return float(min(self._communicator.allgather(room))) / num_bytes

    def measure_new_model(self) -> None:
        """Starts afresh with the parameters that are trainable now. It is collective."""
        self._parameters = [each for each in self._model.parameters() if each.requires_grad]
        self._link, self._lasting_obstacle, self._host_seconds_per_element = None, "", 0.0
        if self._has_large_hosts and not self._communicator.can_split_by_host:
            self._lasting_obstacle = 'the script has not called init(worker="host")'
        elif self._split is not None and self._parameters:
            self._lasting_obstacle, self._host_seconds_per_element = self._measure_within(self._split)
        self.measure(has_trained=False)

    def measure(self, *, has_trained: bool) -> None:
        """Finds out whether all GPUs have room for the outer state, and times what depends on that. It is collective.

        Args:
            has_trained: whether the peak memory so far includes a step. Otherwise only a small model is sure to fit.
        """
        if self._communicator.size == 1 or not self._parameters:
            return
        communicator, device = self._communicator, self._device
        num_elements = sum(each.numel() for each in self._parameters)
        spare_copies = self._spare_copies(has_trained=has_trained)
        # Ranks at their own pace may be at different points of a schedule for the momentum.
        self._may_oscillate = any(communicator.allgather(may_oscillate(self._optimizer)))
        self._obstacle = self._lasting_obstacle
        if self._split is not None and spare_copies < 1:
            self._obstacle = "a GPU has no room for the sum of its host's gradients"
        hosts = None if self._obstacle else self._split
        offloads = spare_copies < _MAX_EXTRA_COPIES + (hosts is not None)
        if self._link is not None and (hosts, offloads) == (self._hosts, self._offloads):
            return
        self._hosts, self._offloads = hosts, offloads
        candidates = all_streaming(offload=offloads)
        place = torch.device("cpu") if offloads else device
        job = num_elements, device, [each.compression for each in candidates], place
        self._link = (
            measure_links_of_hosts(communicator, self._hosts, *job)
            if self._hosts
            else measure_link(communicator, *job)
        )
        self._seconds_per_element = measure_arithmetic(
            communicator, num_elements, candidates[0], device, place
        )

    def placed(self, settings: dict[str, Any]) -> dict[str, Any]:
        """Returns the settings of an earlier choice, adapted to the memory that the last measurement has found."""
        settings = {name: each for name, each in settings.items() if name != "worker" or self._hosts}
        return settings | {"offload": True} if self._offloads and is_lean(settings) else settings

    def warning_about(self, algorithm: str, settings: dict[str, Any]) -> str:
        """Returns a warning if an earlier choice was made for fewer workers and does not suit these, or else ""."""
        is_muon = any("Muon" in type(each).__name__ for each in parts_of(self._optimizer))
        return too_many_workers("muon" * is_muon, algorithm, settings, self._communicator.size)

    def choose(
        self,
        step_seconds: float,
        parameters: Sequence[nn.Parameter] | None = None,
        num_passes: int = 1,
        *,
        seconds_by_rank: Sequence[float] = (),
    ) -> Choice:
        """Returns the choice for steps that take this long without communication. It is the same on all ranks.

        Args:
            step_seconds: the time of the slowest rank.
            parameters: those that the algorithm will synchronise. The default is all trainable ones.
            num_passes: the backward passes in a step after which all-reduce SGD would average the gradients.
            seconds_by_rank: the times of all ranks, if they are known.

        Raises:
            ValueError: if the workers must take their own pace, but the optimizer may not work that way.
        """
        if self._link is None:
            return _choice(self._for_one_worker, "there is only one worker")
        parameters = self._parameters if parameters is None else parameters
        num_elements = sum(each.numel() for each in parameters)
        arithmetic_seconds = self._seconds_per_element * num_elements
        seconds, speeds = self._link.average_seconds(num_elements), self._speeds(seconds_by_rank)
        repeats = f" (for each of {num_passes} backward passes, unless you use no_sync())" * (num_passes > 1)
        steps = f"{duration(step_seconds / speeds.ratio)} to " * (speeds != EQUAL) + duration(step_seconds)
        facts = f"an all-reduce takes {duration(seconds)}{repeats} and a step {steps}"
        if host_seconds := self._host_seconds_per_element * num_elements if self._hosts else 0.0:
            facts += f", plus {duration(host_seconds)} if a host's GPUs are one worker"
        job = num_elements, self._num_workers, step_seconds, arithmetic_seconds, num_passes
        candidates = all_streaming(offload=self._offloads, speed_ratio=speeds.ratio)
        may_all_reduce = self._can_all_reduce and self._pace != "own"
        decision = decide(
            self._link,
            candidates,
            *job,
            speeds=speeds,
            may_all_reduce=may_all_reduce,
            host_seconds=host_seconds,
        )
        candidate = self._for_this_job(decision.candidate)
        unknown = self._unknown_optimizers
        if unknown and self._pace == "own":
            raise UsageError(
                f'{unknown[0]} may need averaged gradients, which pace="own" rules out: remove pace, or if it does not '
                f"communicate, pass the settings of `{candidate.options}` as keywords and compare the loss"
            )
        if unknown and candidate is not ALL_REDUCE and self._can_all_reduce:
            because = (
                f"{unknown[0]} may need averaged gradients, although {facts}: if it does not communicate, try "
                f"`{candidate.options}` and compare the loss"
            )
            decision, candidate = decide(self._link, [], *job), ALL_REDUCE
        else:
            because = f"{facts}, {self._explain(decision, seconds, speeds)}"
        choice = replace(_choice(candidate, because), lost_seconds=decision.lost_seconds, link=self._link)
        if candidate is ALL_REDUCE or speeds == EQUAL:
            return choice
        seconds_of_workers = self._seconds_of_workers(seconds_by_rank)
        num_fast = sum(each <= _MAX_FAST_RATIO * min(seconds_of_workers) for each in seconds_of_workers)
        return replace(choice, num_fast_ranks=num_fast if num_fast < len(seconds_of_workers) else None)

    def is_robust(self, first_seconds: list[float]) -> bool:
        """Returns whether these step times will do. They include a warm-up, which differs between the ranks."""
        variants = (
            first_seconds,
            [each / 2 for each in first_seconds],
            [max(first_seconds)] * len(first_seconds),
        )
        return self._are_alike([self.choose(max(each), seconds_by_rank=each) for each in variants])

    def _are_alike(self, choices: list[Choice]) -> bool:
        first, options = choices[0], {each.candidate.options for each in choices}
        # A wrong choice of all-reduce SGD would cost too much to take that risk.
        return len(options) == 1 and not first.num_fast_ranks and first.candidate is not ALL_REDUCE

    def _for_this_job(self, candidate: Candidate) -> Candidate:
        if candidate is ALL_REDUCE:
            return candidate
        pace = {} if self._pace == "equal" else {"pace": "own"}
        worker = {"worker": "host"} if self._hosts else {}
        return (with_low_floor(candidate) if self._may_oscillate else candidate).with_settings(
            **pace, **worker
        )

    def _seconds_of_workers(self, seconds_by_rank: Sequence[float]) -> list[float]:
        """Returns the step time of each rank's worker, which is that of its slowest rank."""
        workers = self._hosts.host_of_rank if self._hosts else range(len(seconds_by_rank))
        slowest = dict(sorted(zip(workers, seconds_by_rank, strict=True)))
        return [slowest[each] for each in workers]

    def _speeds(self, seconds_by_rank: Sequence[float]) -> Speeds:
        # On one host, times that differ are more often due to shared cores than to unequal devices.
        is_one_host = self._ranks_on_host[0] == self._communicator.size
        if not seconds_by_rank or self._pace == "equal" or (self._pace == "any" and is_one_host):
            return EQUAL
        seconds = self._seconds_of_workers(seconds_by_rank)
        is_noise = max(seconds) < max(_NOISE_IN_SPEEDS * min(seconds), min(seconds) + NEGLIGIBLE_SECONDS)
        return EQUAL if is_noise else speeds_of(seconds)

    def with_warning(self, choice: Choice, seconds_by_rank: Sequence[float]) -> Choice:
        """Adds a warning if the fastest host alone is predicted to train on more samples per second than the job.

        Args:
            seconds_by_rank: the time of each rank's step without communication.
        """
        num_ranks = self._communicator.size
        if self._ranks_on_host[0] == num_ranks or min(seconds_by_rank) <= 0:
            return choice
        alone = max(map(truediv, self._ranks_on_host, seconds_by_rank))
        has_own_pace = choice.candidate.settings.get("pace") == "own"
        gain = speeds_of(self._seconds_of_workers(seconds_by_rank)).gain if has_own_pace else 1.0
        speed_up = gain * num_ranks / (max(seconds_by_rank) + choice.lost_seconds) / alone
        if speed_up >= 1:
            return choice
        is_uneven = gain * num_ranks / max(seconds_by_rank) < alone
        remedy = "leave out the slowest host" if is_uneven else "accumulate gradients over more batches"
        return replace(
            choice,
            warning=f"warning: this job is predicted to reach only {math.floor(100 * speed_up)} % of the throughput of "
            f"its fastest host alone: {remedy}, or train on the fastest host",
        )

    def _explain(self, decision: Decision, all_reduce_seconds: float, speeds: Speeds) -> str:
        best, share = decision.candidate, decision.blocked_share
        waits = f"and no setting is expected to finish sooner, although this one waits {100 * share:.0f} % of the time"
        if best is ALL_REDUCE:
            if share <= MAX_BLOCKED_SHARE:
                return "so the link is fast enough"
            is_short = all_reduce_seconds < NEGLIGIBLE_SECONDS
            return "and hiding such a short wait would cost about as much as it saves" if is_short else waits
        why = waits if share > MAX_BLOCKED_SHARE else "and this setting hides the communication"
        memory = ", with its state in host memory because a GPU has no room for it" * self._offloads
        if speeds == EQUAL:
            text = f"{why}{memory} ({evidence_for(best, self._num_workers)})"
        else:
            text = (
                f"{why}{memory} (at their own pace, the workers train on {speeds.gain:.1f} times as many samples "
                "as with equal steps)"
            )
        if self._obstacle:
            text += f". Every rank sends its own messages instead of one per host, because {self._obstacle}"
        return text


def may_oscillate(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether it is SGD whose momentum damps too little for the usual floor. Nesterov's form damps more."""
    return any(
        group.get("momentum", 0.0)
        > (_MAX_NESTEROV_MOMENTUM if group.get("nesterov") else _MAX_PLAIN_MOMENTUM)
        for group in optimizer.param_groups
        if "dampening" in group  # Muon and RMSprop have none, and the size of their steps is bounded.
    )


def _is_local(optimizer_class: type) -> bool:
    return any(
        (each.__module__.startswith("torch.optim") and each is not torch.optim.Optimizer)
        or _LOCAL_OPTIMIZER.fullmatch(each.__name__)
        for each in optimizer_class.__mro__
    )


def duration(seconds: float) -> str:
    """Returns a time with three digits and its unit."""
    return (
        f"{1e3 * seconds:.3g} ms"
        if seconds < 0.9995
        else f"{seconds:.{max(0, 2 - int(math.log10(seconds)))}f} s"
    )


def _choice(candidate: Candidate, because: str) -> Choice:
    return Choice(candidate, f"auto chose `{candidate.options}`, because {because}")
