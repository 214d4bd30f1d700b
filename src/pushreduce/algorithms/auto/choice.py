"""Measures a job's `Facts`, from which `options.py` chooses."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import psutil
import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.auto.candidates import (
    ALL_REDUCE,
    SCALED,
    Candidate,
    all_streaming,
    is_lean,
    too_many_workers,
)
from pushreduce.algorithms.auto.explanation import reason_for, warning_about
from pushreduce.algorithms.auto.facts import Facts, Job, Pace
from pushreduce.algorithms.auto.measurement import (
    Link,
    measure_arithmetic,
    measure_link,
    measure_links_of_hosts,
    measure_within_hosts,
    obstacle_within_hosts,
    spare_bytes,
)
from pushreduce.algorithms.auto.options import Kind, Option, best_option
from pushreduce.algorithms.auto.speeds import EQUAL
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.base.shares import Speed, StepTime
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.algorithms.pipesgd.forecast import irreversible_part
from pushreduce.communication.interface.communicator import Communicator, HostSplit
from pushreduce.communication.interface.errors import UsageError

_MAX_FAST_RATIO = 1.5
"""A worker keeps up with the fastest if its steps take at most this many times as long."""
_MAX_EXTRA_COPIES = 4
"""Local steps need no more copies of the float32 weights than this, with their intermediate results."""
_COPIES_OF_FORECAST = 6
_FOR_ONE_SHARDED_HOST = Candidate("lasgd", {"worker": "host"})  # Alone, it only runs the optimizer.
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
class Choice:
    candidate: Candidate
    reason: str
    """A line that says what the user gets, and one that names the candidate and the measurements that led to it."""
    warning: str = ""
    """It is empty unless the fastest host alone would probably be sooner."""
    link: Link | None = field(default=None, compare=False)
    """The measured link, if there are several workers."""
    num_fast_ranks: int | None = None
    """The ranks that keep up with the fastest, if some at their own pace do not."""
    seconds_by_rank: Sequence[float] = field(default=(), compare=False)
    """The time in which each rank would compute a whole global batch, if the ranks divide those."""
    step: StepTime | None = field(default=None, compare=False)
    """The predicted time of such a batch."""
    speeds: Sequence[Speed] = field(default=(), compare=False)
    """The ranks' speeds on which that prediction rests."""
    chooser: Chooser | None = field(default=None, compare=False, repr=False)
    """The one that can review such a choice."""


class Chooser:
    """Looks at the model, the optimizer and the hosts, and measures the link. The constructor is collective.

    Args:
        outer: The outer step, in case it chooses local steps.
        is_sharded: Whether the ranks of each host shard the model. The hosts are then the workers in any case.
    """

    def __init__(
        self,
        communicator: Communicator,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        pace: Pace = "equal",
        outer: str = SCALED,
        is_sharded: bool = False,
    ) -> None:
        self._communicator, self._model, self._optimizer = communicator, model, optimizer
        self._pace = pace
        self.outer = outer
        self._is_sharded = is_sharded
        # The caller sets the next ones as it learns them. See `Facts`.
        self.job: Job | None = None
        self.is_timed = False
        self.is_review = False
        self.start_up_seconds = 0.0
        self.measuring_seconds = 0.0
        """The time that the last measurement of the link has taken."""
        self._ranks_on_host = communicator.allgather(communicator.local_size)
        self._has_large_hosts = 1 < max(self._ranks_on_host) < communicator.size
        self._split = self._split_by_host()
        self._hosts: HostSplit | None = None
        """It is None unless the hosts are the workers of the candidates for slow links."""
        self._obstacle = ""
        """Why hosts with several ranks cannot be those workers, in words."""
        self.obstacle_to_forecast = ""
        self._link: Link | None = None
        self._offloads = self._may_oscillate = False
        self.measure_new_model()

    def _split_by_host(self) -> HostSplit | None:
        communicator = self._communicator
        if self._is_sharded:
            return group_of(communicator).split_by_host(communicator)
        if not (self._has_large_hosts and communicator.can_split_by_host):
            return None
        hosts = group_of(communicator).split_by_host(communicator)
        return hosts if 0 < max(hosts.host_of_rank) < communicator.size - 1 else None

    @property
    def offloads(self) -> bool:
        """Whether some GPU has no room for an algorithm's state, or is not yet known to have it."""
        return self._offloads

    @property
    def _device(self) -> torch.device:
        """The device of the weights that the algorithm works on."""
        return self._parameters[0].device

    def _measure_within(self, hosts: HostSplit) -> tuple[str, float]:
        """Returns why a host's ranks cannot be one worker, or else their time per element for the exchange."""
        if self._is_sharded:  # FSDP's own exchange is part of the measured step.
            return "", 0.0
        job = self._communicator, hosts, self._parameters
        obstacle = obstacle_within_hosts(*job)
        return obstacle, 0.0 if obstacle else measure_within_hosts(*job)

    def _spare_copies(self, *, has_trained: bool) -> float:
        """Returns how many copies of the float32 weights every GPU has room for."""
        if self._is_sharded:  # A GPU that holds only shards has no room for the whole outer state.
            return 1.0 if self._device.type == "cuda" else math.inf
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

    def measure(self, *, has_trained: bool, reserved_copies: int = 0) -> None:
        """Finds out whether all GPUs have room for the outer state, and times what depends on that. It is collective.

        Args:
            has_trained: whether the peak memory so far includes a step. Otherwise only a small model is sure to fit.
            reserved_copies: the copies of the weights that the optimizer has yet to allocate.
        """
        communicator = self._communicator
        is_one_sharded_host = self._split is not None and not any(self._split.host_of_rank)
        if communicator.size == 1 or is_one_sharded_host or not self._parameters:
            return
        num_elements = sum(each.numel() for each in self._parameters)
        spare_copies = self._spare_copies(has_trained=has_trained) - reserved_copies
        obstacles = communicator.allgather(self._own_obstacle_to_forecast(spare_copies, num_elements))
        self.obstacle_to_forecast = next(filter(None, obstacles), "")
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
        self.time_link()

    def time_link(self, *, keeps_faster: bool = False) -> None:
        """Measures the link and the arithmetic. It is collective, and needs a link without other messages.

        Args:
            keeps_faster: Whether to take a slower result than the last for a busy moment, and ignore it.
        """
        communicator = self._communicator
        start = communicator.clock.now()
        num_elements = sum(each.numel() for each in self._parameters)
        candidates = all_streaming(offload=self._offloads, outer=self.outer)
        place = torch.device("cpu") if self._offloads else self._device
        timed = candidates[0].compression
        job = num_elements, self._device, [timed], place
        if self._hosts and not communicator.sums_within_hosts:
            link = measure_links_of_hosts(communicator, self._hosts, *job)
        else:
            link = measure_link(communicator, *job)
        link = link.with_estimates({each.compression for each in candidates}, timed)
        if keeps_faster and self._link is not None:
            link = min(self._link, link, key=lambda each: each.average_seconds(num_elements))
        self._link = link
        self._seconds_per_element = measure_arithmetic(
            communicator, num_elements, candidates[0], self._device, place
        )
        self.measuring_seconds = max(communicator.allgather(communicator.clock.now() - start))
        self.start_up_seconds += self.measuring_seconds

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
            only = _FOR_ONE_SHARDED_HOST if self._is_sharded else ALL_REDUCE
            return Choice(only, f"auto chose `{only.options}`, because there is only one worker")
        num_elements = sum(each.numel() for each in (self._parameters if parameters is None else parameters))
        unknown = (type(each).__name__ for each in parts_of(self._optimizer) if not is_local(type(each)))
        facts = Facts(
            self._link,
            num_elements,
            seconds_by_rank or [step_seconds] * self._communicator.size,
            self._ranks_on_host,
            self.job,
            is_timed=self.is_timed,
            is_review=self.is_review,
            arithmetic_seconds=self._seconds_per_element * num_elements,
            num_passes=num_passes,
            start_up_seconds=self.start_up_seconds,
            pace=self._pace,
            outer=self.outer,
            is_sharded=self._is_sharded,
            offloads=self._offloads,
            host_of_rank=self._hosts.host_of_rank if self._hosts else None,
            host_seconds=self._host_seconds_per_element * num_elements if self._hosts else 0.0,
            obstacle_to_hosts=self._obstacle,
            obstacle_to_forecast=self.obstacle_to_forecast,
            unknown_optimizer=next(unknown, ""),
            may_oscillate=self._may_oscillate,
        )
        option = best_option(facts)
        if facts.unknown_optimizer and self._pace == "own":
            raise UsageError(
                f'{facts.unknown_optimizer} may need averaged gradients, which pace="own" rules out: remove pace, or '
                f"if it does not communicate, pass the settings of `{option.candidate.options}` as keywords and "
                "compare the loss"
            )
        return _choice_of(option, facts, self)

    def _own_obstacle_to_forecast(self, spare_copies: float, num_elements: int) -> str:
        if name := irreversible_part(self._optimizer):
            return f"the steps of {name} may not be reversible"
        if any(map(torch_private.has_scripts_code_in_step, parts_of(self._optimizer))):
            return "the script has a pre-hook or a wrapper on the optimizer's step"
        if self._device.type == "cpu":
            spare_copies = psutil.virtual_memory().available / (
                4 * num_elements * self._communicator.local_size
            )
        if spare_copies < _COPIES_OF_FORECAST:
            return f"a rank has no memory for {_COPIES_OF_FORECAST} more copies of the trained weights"
        return ""

    def is_robust(self, first_seconds: list[float]) -> bool:
        """Returns whether these step times will do. They include a warm-up, which differs between the ranks."""
        variants = (
            first_seconds,
            [each / 2 for each in first_seconds],
            [max(first_seconds)] * len(first_seconds),
        )
        choices = [self.choose(max(each), seconds_by_rank=each) for each in variants]
        if self.job is not None:  # Another number of bits changes the time of a step by little.
            return {each.candidate.algorithm for each in choices} == {ALL_REDUCE.algorithm}
        first, options = choices[0], {each.candidate.options for each in choices}
        # A wrong choice of all-reduce SGD would cost too much to take that risk.
        return len(options) == 1 and not first.num_fast_ranks and first.candidate is not ALL_REDUCE


def _choice_of(option: Option, facts: Facts, chooser: Chooser) -> Choice:
    told = option.candidate, reason_for(option, facts), warning_about(option, facts), facts.link
    if (job := facts.job) is not None:
        scale = job.batch_size / (job.timed_rows or job.batch_size)
        computing = facts.batch.divided
        return Choice(
            *told,
            seconds_by_rank=[scale * each for each in facts.seconds_by_rank],
            step=StepTime(computing, option.seconds - computing),
            speeds=facts.batch.speeds,
            chooser=chooser,
        )
    if option.kind is Kind.WAITING or facts.speeds == EQUAL:
        return Choice(*told)
    seconds = facts.seconds_of_workers
    num_fast = sum(each <= _MAX_FAST_RATIO * min(seconds) for each in seconds)
    return Choice(*told, num_fast_ranks=num_fast if num_fast < len(seconds) else None)


def may_oscillate(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether it is SGD whose momentum damps too little for the usual floor of whitening."""
    return any(
        group.get("momentum", 0.0)
        > (_MAX_NESTEROV_MOMENTUM if group.get("nesterov") else _MAX_PLAIN_MOMENTUM)
        for group in optimizer.param_groups
        if "dampening" in group  # Muon and RMSprop have none, and the size of their steps is bounded.
    )


def is_local(optimizer_class: type) -> bool:
    """Returns whether an optimizer is known to take a step by itself, with one gradient."""
    return any(
        (each.__module__.startswith("torch.optim") and each is not torch.optim.Optimizer)
        or _LOCAL_OPTIMIZER.fullmatch(each.__name__)
        for each in optimizer_class.__mro__
    )
