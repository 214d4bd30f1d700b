"""Measures a job's `Facts`, and applies the rules in `options.py` to them.

A worker is what takes local steps: a single rank, or all ranks of a host together. An outer step applies the workers'
mean change to the model. Its state, the outer state, is offloaded to host memory if a GPU has no room for it. A
forecast is a provisional step with a rank's own gradient, while the mean gradient is in flight.

A `Job` describes a run whose ranks divide the batches that one machine would train on, or a script under
`run --ddp`. Without one, each rank has batches of its own. An obstacle is a phrase for the user that says why
something cannot be used, or "" if it can. A collective method must be called by all ranks together.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import psutil
import torch
from torch import nn

from pushreduce import algorithms, torch_private
from pushreduce.algorithms.auto.candidates import (
    ALL_REDUCE,
    FORECAST,
    FORMATS,
    SCALED,
    SYNCHRONOUS,
    Candidate,
    is_lean,
)
from pushreduce.algorithms.auto.explanation import (
    COMPARED_FEATURES,
    reason_for_forecast,
    reason_for_one_host,
    reason_for_streaming,
    warning_about,
)
from pushreduce.algorithms.auto.facts import Facts, Job, Pace
from pushreduce.algorithms.auto.measurement import (
    measure_arithmetic,
    measure_link,
    measure_link_in,
    measure_within_hosts,
    obstacle_within_hosts,
)
from pushreduce.algorithms.auto.memory import FOR_FORECAST, FOR_LOCAL_STEPS, UNLIMITED, Copies, MemoryWatch
from pushreduce.algorithms.auto.options import forecast_bits, one_host_option, streaming_option
from pushreduce.algorithms.auto.speeds import EQUAL
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.base.shares import StepTime
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.algorithms.pipesgd.forecast import irreversible_part
from pushreduce.communication.interface.communicator import Communicator, HostSplit
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.remedies import remedy
from pushreduce.communication.interface.staging import Staging
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.compression.link_probe import Link

_MAX_FAST_RATIO = 1.5
"""A worker keeps up with the fastest if its steps take at most this many times as long."""
_FOR_ONE_SHARDED_HOST = Candidate("lasgd", {"worker": "host"})
"""The choice if a single host shards the model. With one worker, this algorithm only runs the optimizer."""
_MAX_PLAIN_MOMENTUM = 0.5
"""The highest momentum of SGD without Nesterov's method for which `may_oscillate` is false."""
_MAX_NESTEROV_MOMENTUM = 0.9
"""The highest Nesterov momentum of SGD for which `may_oscillate` is false."""
_LOCAL_OPTIMIZER = re.compile(
    r"(Distributed|Fused|Hybrid|Paged|DeepSpeedCPU)*(Adam|SGD)W?(\d+bit|Fp8)?|SingleDeviceMuon(WithAuxAdam)?"
    r"|(Fused|Paged)?(?i:Lion|Lamb|Lars|Adafactor|Adagrad|AdaBelief|Adan|AdEMAMix|RMSprop(TF)?|SOAP)(\d+bit)?"
)
"""The class names of other libraries' optimizers that are known to take a step without the other ranks.

An unknown optimizer may share the matrices out among the ranks, as many called Muon do, or overwrite the weights from a
hidden copy. Both kinds need averaged gradients.
"""


@dataclass(frozen=True)
class Choice:
    """A chosen candidate, with its explanation and the measurements that callers need later."""

    candidate: Candidate
    reason: str
    """A line that says what the user gets, and one that names the candidate and the measurements that led to it."""
    warning: str = ""
    """A warning that the fastest host alone would probably reach the same loss sooner, or ""."""
    link: Link | None = field(default=None, compare=False)
    """The times of a float32 average, if there are several workers."""
    num_fast_ranks: int | None = None
    """The number of ranks that keep up with the fastest at their own pace. It is None unless some fall behind."""
    seconds_by_rank: Sequence[float] = field(default=(), compare=False)
    """The time in which each rank would compute a whole batch of the `Job`, if there is one."""


def synchronous(communicator: Communicator) -> Candidate:
    """Returns what `auto` stands for. The ranks of a single host need no link, so they average exactly."""
    return ALL_REDUCE if communicator.local_size == communicator.size else SYNCHRONOUS


class Chooser:
    """Measures a job, and chooses settings for it. Every rank has one, and uses it in this order:

    1. The constructor inspects the model, the optimizer and the hosts, and probes the link. It is collective.
    2. The caller sets `job`.
    3. `choose` returns the choice for given step times. It is collective, because it times an average in
       each width that it has not needed before.

    Two collective methods bring the measurements up to date: `measure` once a step has shown how much memory is left,
    and `measure_new_model` if other parameters have become trainable.

    Args:
        pace: Whether a fast worker must ("own"), may ("any") or must not ("equal") take more steps than a
            slow one.
        outer: The outer step, in case it chooses local steps.
        is_sharded: Whether the ranks of each host shard the model. The hosts are then the workers in any case.
        memory: The watch that has followed the job's steps so far, if it has taken any.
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
        memory: MemoryWatch | None = None,
    ) -> None:
        self._communicator = communicator
        self._model = model
        self._optimizer = optimizer
        self._pace = pace
        self.outer = outer
        self._is_sharded = is_sharded
        self.job: Job | None = None
        self._ranks_on_host = communicator.allgather(communicator.local_size)
        """The number of ranks on each rank's host. Hosts with two ranks and with one give [2, 2, 1]."""
        self._has_large_hosts = 1 < max(self._ranks_on_host) < communicator.size
        """Whether there are several hosts, and at least one of them has several ranks."""
        self._split = self._split_by_host()
        """The ranks' grouping by host, if the job's layout allows each host to be one worker."""
        self._hosts: HostSplit | None = None
        """The grouping that local steps would use: `_split`, or None if `_obstacle` rules it out."""
        self._obstacle = ""
        """The reason why hosts with several ranks cannot be workers, or ""."""
        self.obstacle_to_forecast = ""
        """The reason why some rank cannot use a forecast, or ""."""
        self._link: Link | None = None
        """The times of a float32 average. It stays None if there is only one worker or no trainable parameter."""
        self._timed_links: dict[tuple[int, bool, bool], Link] = {}
        """The results of `_link_in`, by its arguments."""
        self._offloads = False
        self.room = UNLIMITED
        """The memory that every GPU had free at the last measurement. It is unlimited if no rank uses a GPU."""
        self._may_oscillate = False
        self.measure_new_model(memory)

    def _split_by_host(self) -> HostSplit | None:
        """Groups the ranks by host, or returns None if each rank is to be a worker. It is collective."""
        communicator = self._communicator
        # `group_of` keeps the split, so that the communicator is split only once for all of its users.
        if self._is_sharded:
            return group_of(communicator).split_by_host(communicator)
        if not (self._has_large_hosts and communicator.can_split_by_host):
            return None
        hosts = group_of(communicator).split_by_host(communicator)
        num_hosts = max(hosts.host_of_rank) + 1
        # The split groups the ranks that share memory, which need not be the hosts that `local_size` counts.
        return hosts if 1 < num_hosts < communicator.size else None

    @property
    def seconds_in_4_bits(self) -> float:
        """The least time to average all gradients in 4 bits, or 0 if there is only one worker."""
        num_elements = sum(parameter.numel() for parameter in self._parameters)
        return self._link.average_seconds(num_elements * 4 / 32) if self._link else 0.0

    @property
    def _device(self) -> torch.device:
        """The device of the weights that the algorithm works on."""
        return self._parameters[0].device

    def _measure_within(self, hosts: HostSplit) -> tuple[str, float]:
        """Checks and times the exchange among the ranks of each host. It is collective.

        Returns:
            The reason why a host's ranks cannot be one worker (or ""), and the exchange's time per element.
        """
        if self._is_sharded:  # FSDP's own exchange is part of the measured step.
            return "", 0.0
        if obstacle := obstacle_within_hosts(self._communicator, hosts, self._parameters):
            return obstacle, 0.0
        return "", measure_within_hosts(self._communicator, hosts, self._timed_elements(), self._device)

    def _measure_room(self, held: float, *, has_trained: bool) -> Copies:
        """Returns the memory that every GPU has free. It is collective, and `measure` explains the arguments."""
        if self._is_sharded:
            # A GPU that holds only shards has no room for the whole outer state. One copy makes
            # `measure` offload, and is just enough for it to let the hosts be workers.
            return Copies(1, 1) if self._device.type == "cuda" else UNLIMITED
        job = self.job
        # With `timed_rows`, all steps that have been watched had the same number of rows.
        are_uneven = None if job is None or job.timed_rows else job.has_uneven_steps
        own_room = self.memory.room(held, has_trained=has_trained, are_uneven=are_uneven)
        in_passes, in_update = zip(*self._communicator.allgather(own_room), strict=True)
        return Copies(min(in_passes), min(in_update))

    def _timed_elements(self) -> int:
        """Returns the size of the largest message that every rank has the memory to time. It is collective."""
        return int(min(self._communicator.allgather(self.memory.timed_elements())))

    def measure_new_model(self, memory: MemoryWatch | None = None) -> None:
        """Measures everything afresh, for the parameters that are trainable now. It is collective."""
        self._parameters = [parameter for parameter in self._model.parameters() if parameter.requires_grad]
        self.memory = memory or MemoryWatch(self._parameters, self._optimizer)
        """The watch on this rank's GPU, to which the caller reports the steps."""
        self._link = None
        self._timed_links.clear()
        self._lasting_obstacle = ""
        """A reason why hosts cannot be workers that, unlike a lack of GPU memory, `measure` does not check again."""
        self._host_seconds_per_element = 0.0
        if self._has_large_hosts and not self._communicator.can_split_by_host:
            self._lasting_obstacle = remedy(
                'the script has not called init(worker="host")', if_unchanged="each process is a worker"
            )
        elif self._split is not None and self._parameters:
            self._lasting_obstacle, self._host_seconds_per_element = self._measure_within(self._split)
        self.measure(has_trained=memory is not None)

    def measure(self, *, has_trained: bool, held: float = 0.0) -> None:
        """Finds out which algorithms the memory and the optimizer allow. It is collective.

        It decides whether hosts are workers and whether to offload, and probes the link the first time. It does
        nothing if there is only one worker or no trainable parameter.

        Args:
            has_trained: whether the peak memory so far includes a step. Otherwise only a small model is sure to fit.
            held: the `held_copies` of the running algorithm, which another one could use instead.
        """
        communicator = self._communicator
        # Only a sharded model has a split with a single host, in which every rank's host has the index 0.
        is_one_sharded_host = self._split is not None and not any(self._split.host_of_rank)
        if communicator.size == 1 or is_one_sharded_host or not self._parameters:
            return
        num_elements = sum(parameter.numel() for parameter in self._parameters)
        self.room = room = self._measure_room(held, has_trained=has_trained)
        obstacles = communicator.allgather(self._own_obstacle_to_forecast(num_elements, held))
        self.obstacle_to_forecast = next(filter(None, obstacles), "")
        # The ranks must agree, but at their own pace they may be at different points of a momentum schedule.
        self._may_oscillate = any(communicator.allgather(may_oscillate(self._optimizer)))
        self._obstacle = self._lasting_obstacle
        if self._split is not None and room.in_passes < 1:
            self._obstacle = "a GPU has no room for the sum of its host's gradients"
        self._hosts = None if self._obstacle else self._split
        for_sum = 0 if self._hosts is None else 1  # This copy holds the sum of the host's gradients.
        self._offloads = not Copies(room.in_passes - for_sum, room.in_update - for_sum).holds(FOR_LOCAL_STEPS)
        if self._link is None:
            self._link = measure_link(communicator, self._timed_elements(), self._device)

    def _link_in(self, bits: int, *, among_leaders: bool, offloads: bool) -> Link:
        """Returns the times of an average in this many bits. The first call is collective, and needs an idle link.

        Args:
            among_leaders: whether only the first rank of each host takes part.
            offloads: whether the message is in host memory.
        """
        key = bits, among_leaders, offloads
        if key not in self._timed_links:
            assert self._link is not None
            num_elements = self._timed_elements()
            staging = Staging(self._device, num_elements if offloads else None)
            senders = self._hosts.leaders if self._hosts and among_leaders else self._communicator
            own = (
                None if senders is None else measure_link_in(bits, senders, self._link, num_elements, staging)
            )
            self._timed_links[key] = self._communicator.allgather(own)[0]  # Rank 0 is always a leader.
        return self._timed_links[key]

    def placed(self, settings: dict[str, Any]) -> dict[str, Any]:
        """Returns an earlier choice's settings, with `worker` and `offload` adapted to the last measurement.

        It removes `worker="host"` if hosts cannot be workers, and adds `offload` if a GPU lacks room. It
        never does the reverse.
        """
        adapted = dict(settings)
        if not self._hosts:
            adapted.pop("worker", None)
        if self._offloads and is_lean(adapted):  # Only the low-memory form of Local SGD can offload.
            adapted["offload"] = True
        return adapted

    def choose(
        self, name: str, seconds_by_rank: Sequence[float], parameters: Sequence[nn.Parameter] | None = None
    ) -> Choice:
        """Returns the settings for `forecast` or `streaming`. It is collective, and the same on all ranks.

        If something rules the method out, the choice is that of `auto`, and its warning says why.

        Args:
            seconds_by_rank: the time of each rank's step without communication.
            parameters: the parameters that the algorithm will synchronise. The default is all trainable ones.

        Raises:
            UsageError: if the workers must take their own pace, but the optimizer may not work that way.
        """
        if self._link is None:  # There is only one worker, or nothing to synchronise.
            only = _FOR_ONE_SHARDED_HOST if self._is_sharded else ALL_REDUCE
            return Choice(only, f"{name} chose `{only.pasteable}`, because there is only one worker")
        is_forecast = name == algorithms.FORECAST
        facts = self._facts(self._link, seconds_by_rank, parameters, for_local_steps=not is_forecast)
        with account_of(self._communicator).during("measurement"):
            choice = _choice_of_forecast(facts) if is_forecast else _choice_of_streaming(facts)
        obstacle = "" if self._is_sharded else self._obstacle_to_own_weights(choice.candidate)
        if is_forecast:
            obstacle = obstacle or self._obstacle_to_forecast_with_remedy()
        if obstacle:
            fallback = synchronous(self._communicator)
            choice = Choice(
                fallback,
                f"{name} chose `{fallback.pasteable}`, as auto does",
                f"warning: the ranks wait for the gradients instead of using {name}, because {obstacle}",
            )
        return replace(choice, link=facts.link, seconds_by_rank=_seconds_of_whole_batches(facts))

    def choose_one_host(self, step: StepTime, parameters: Sequence[nn.Parameter]) -> Choice | None:
        """Returns the choice in which the fastest host computes alone, unless it cannot or that saves no time."""
        rank = step.fastest_rank
        # Only a single worker can be told to compute alone.
        if self._link is None or not (self._hosts or self._ranks_on_host[rank] == 1):
            return None
        communicator = self._communicator
        facts = self._facts(
            self._link, [step.computing] * communicator.size, parameters, for_local_steps=True
        )
        timed_elements = self._timed_elements()
        staging = Staging(self._device, timed_elements if self._offloads else None)
        arithmetic_seconds = facts.num_elements * measure_arithmetic(communicator, timed_elements, staging)
        candidate, seconds = one_host_option(facts, rank, step.alone, arithmetic_seconds)
        if seconds >= step.together:
            return None
        return Choice(candidate, reason_for_one_host(candidate, step, self.job), link=facts.link)

    def _facts(
        self,
        link: Link,
        seconds_by_rank: Sequence[float],
        parameters: Sequence[nn.Parameter] | None,
        *,
        for_local_steps: bool,
    ) -> Facts:
        # If hosts are workers, only one rank of each sends. An average among all ranks has that traffic only if the
        # communicator sums within each host first.
        among_leaders = (
            for_local_steps and self._hosts is not None and not self._communicator.sums_within_hosts
        )
        num_elements = sum(
            parameter.numel() for parameter in (self._parameters if parameters is None else parameters)
        )
        return Facts(
            link,
            partial(self._link_in, among_leaders=among_leaders, offloads=for_local_steps and self._offloads),
            num_elements,
            seconds_by_rank,
            self._ranks_on_host,
            self.job,
            pace=self._pace,
            outer=self.outer,
            offloads=self._offloads,
            host_of_rank=self._hosts.host_of_rank if self._hosts else None,
            host_seconds=self._host_seconds_per_element * num_elements if self._hosts else 0.0,
            obstacle_to_hosts=self._obstacle,
            may_oscillate=self._may_oscillate,
        )

    def _obstacle_to_own_weights(self, candidate: Candidate) -> str:
        """Returns why the ranks cannot take steps with their own gradients, with a remedy if there is one, or ""."""
        if self.job is not None and self.job.compares_ranks:
            return COMPARED_FEATURES
        if not (name := _unknown_part(self._optimizer)):
            return ""
        if self._pace == "own":
            raise UsageError(
                f'{name} may need averaged gradients, which pace="own" rules out: remove pace, or '
                f"if it does not communicate, pass the settings of `{candidate.options}` as keywords and "
                "compare the loss"
            )
        return (
            f"{name} may need averaged gradients: if it does not communicate, try `{candidate.pasteable}` and "
            "compare the loss"
        )

    def _obstacle_to_forecast_with_remedy(self) -> str:
        obstacle = self.obstacle_to_forecast
        return obstacle and f"{obstacle}: if the link is too slow for that, choose the algorithm streaming"

    def _own_obstacle_to_forecast(self, num_elements: int, held: float) -> str:
        """Returns the reason why this rank cannot use a forecast, or "".

        A forecast takes an extra optimizer step and undoes it, so that step must leave no other trace.

        Args:
            num_elements: the number of trainable weights.
            held: see `measure`.
        """
        if name := irreversible_part(self._optimizer):
            return f"the steps of {name} may not be reversible"
        if any(map(torch_private.has_scripts_code_in_step, parts_of(self._optimizer))):
            return "the script has a pre-hook or a wrapper on the optimizer's step"
        room = self.room
        if self._device.type == "cpu":
            # All ranks of the host take their float32 copies from the same memory.
            bytes_per_copy = 4 * num_elements * self._communicator.local_size
            spare_copies = psutil.virtual_memory().available / bytes_per_copy + held
            room = Copies(spare_copies, spare_copies)
        if not room.holds(FOR_FORECAST):
            return f"a rank has no memory for {FOR_FORECAST.in_update} more copies of the trained weights"
        return ""


def choose_fastest_host(
    communicator: Communicator,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    parameters: Sequence[nn.Parameter],
    job: Job,
    step: StepTime,
) -> Choice | None:
    """Measures the idle link, and returns the choice in which one host trains alone if that helps. It is collective.

    Args:
        parameters: The parameters that the algorithm synchronises.
        job: The rest of the job.
        step: The times of its latest steps.
    """
    if _unknown_part(optimizer):  # It may need the other ranks for its step.
        return None
    memory = MemoryWatch(parameters, optimizer)
    memory.end_passes(held=0.0)
    with account_of(communicator).during("measurement"):
        chooser = Chooser(communicator, model, optimizer, memory=memory)
        chooser.job = job
        return chooser.choose_one_host(step, parameters)


def _choice_of_forecast(facts: Facts) -> Choice:
    candidate = FORECAST.with_settings(compression=FORMATS[forecast_bits(facts)])
    return Choice(candidate, reason_for_forecast(candidate, facts))


def _choice_of_streaming(facts: Facts) -> Choice:
    """Returns the `Choice` for local steps, with the number of fast ranks if some fall behind at their own pace."""
    option = streaming_option(facts)
    choice = Choice(option.candidate, reason_for_streaming(option, facts), warning_about(option, facts))
    if facts.speeds == EQUAL:
        return choice
    seconds = facts.seconds_of_workers  # This has one entry for each rank: the step time of its worker.
    num_fast = sum(rank_seconds <= _MAX_FAST_RATIO * min(seconds) for rank_seconds in seconds)
    return replace(choice, num_fast_ranks=num_fast if num_fast < len(seconds) else None)


def _seconds_of_whole_batches(facts: Facts) -> list[float]:
    """Returns each rank's time for a whole batch of the job, although it may have been timed on a part of one."""
    if (job := facts.job) is None:
        return []
    return [
        job.batch_size / (job.timed_rows or job.batch_size) * seconds for seconds in facts.seconds_by_rank
    ]


def may_oscillate(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether the optimizer is SGD with so much momentum that it needs a low `outer_floor`.

    That setting lengthens a whitened outer step while the workers' change keeps its direction. With high
    momentum, the change does so even past a minimum, so the usual floor could make the weights oscillate.
    """
    return any(
        group.get("momentum", 0.0)
        > (_MAX_NESTEROV_MOMENTUM if group.get("nesterov") else _MAX_PLAIN_MOMENTUM)
        for group in optimizer.param_groups
        if "dampening" in group  # This marks SGD. Muon and RMSprop have momentum too, but bounded steps.
    )


def _unknown_part(optimizer: torch.optim.Optimizer) -> str:
    """Returns the class name of the optimizer, or of a part of a combined one, if it is not `is_local`, or else ""."""
    return next((type(part).__name__ for part in parts_of(optimizer) if not is_local(type(part))), "")


def is_local(optimizer_class: type) -> bool:
    """Returns whether an optimizer is known to take its steps without the other ranks.

    That is so if the class or one of its base classes is an optimizer of `torch.optim`, other than their
    common base, or has a name that `_LOCAL_OPTIMIZER` matches.
    """
    return any(
        (base.__module__.startswith("torch.optim") and base is not torch.optim.Optimizer)
        or _LOCAL_OPTIMIZER.fullmatch(base.__name__)
        for base in optimizer_class.__mro__
    )
