"""Chooses the least lossy candidate that hides its communication, and says why.

`decide` is the rule. `Chooser` gives it the measured times of a job, and `pushreduce plan` those of a cluster file.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from operator import truediv
from typing import Any

import torch
from torch import nn

from pushreduce.algorithms.auto.candidates import (
    ALL_REDUCE,
    MAX_BLOCKED_SHARE,
    Candidate,
    candidates_for,
    family_of,
    too_many_workers,
)
from pushreduce.algorithms.auto.measurement import Link, measure_isotropic_step, measure_link
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.algorithms.components.hidden_matrices import hidden_matrices
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.flat import fragment_ends
from pushreduce.communication.simulated.cluster.work import newton_schulz_products

_OVERLAPPED_SHARE = 0.2
"""The share of a step for which all-reduce SGD's transfers are taken to run beside the backward pass."""
_NEGLIGIBLE_SECONDS = 0.02
"""An all-reduce that is faster than this takes no longer than the arithmetic that would hide it."""
_WORTHWHILE_SPEED_UP = 1.1
_OPTIMIZER_CLASS = re.compile(
    r"(Distributed|Fused|Hybrid|Paged|DeepSpeedCPU)*(?P<family>Adam|SGD)W?(\d+bit|Fp8)?"
)
"""It leaves out relatives with another update rule, such as Adamax, RAdam and ASGD."""
_LOCAL_MUON_CLASSES = ("SingleDeviceMuon", "SingleDeviceMuonWithAuxAdam")
"""Other libraries' classes that are called just Muon often share the matrices out among the ranks. Each matrix would
then learn from one rank's data alone, unless the gradients have been averaged.
"""


@dataclass(frozen=True)
class Decision:
    candidate: Candidate
    blocked_share: float
    """The share of their time for which workers are predicted to wait."""
    is_fast_enough: bool
    """Whether the candidate was taken because it hardly waits. Otherwise it is only the fastest."""
    lost_seconds: float = 0.0
    """The time that waiting and IsoLoCo's arithmetic are predicted to add to a step."""


def decide(
    link: Link,
    candidates: Sequence[Candidate],
    sizes: Sequence[int],
    step_seconds: float,
    isotropic_seconds: float,
    num_passes: int = 1,
) -> Decision:
    """Takes the least lossy of all-reduce SGD and `candidates` that hides its communication, or else the fastest.

    Args:
        sizes: the number of elements of each parameter.
        isotropic_seconds: the time of IsoLoCo's outer step for the whole model.
        step_seconds, num_passes: see `Chooser.choose`.
    """
    seconds = link.average_seconds(sum(sizes)) * max(num_passes, 1)
    lost = {ALL_REDUCE: max(seconds - _OVERLAPPED_SHARE * step_seconds, 0.0)}  # These are seconds per step.
    shares = {ALL_REDUCE: _share(lost[ALL_REDUCE], step_seconds)}
    if seconds < _NEGLIGIBLE_SECONDS or shares[ALL_REDUCE] <= MAX_BLOCKED_SHARE:
        return Decision(ALL_REDUCE, shares[ALL_REDUCE], is_fast_enough=True, lost_seconds=lost[ALL_REDUCE])
    for each in candidates:
        blocked = _blocked_seconds(link, each, sizes, step_seconds)
        shares[each] = _share(blocked, step_seconds)
        lost[each] = blocked + each.is_isotropic * isotropic_seconds / each.period
        if shares[each] <= MAX_BLOCKED_SHARE and lost[each] < lost[ALL_REDUCE]:
            return Decision(each, shares[each], is_fast_enough=True, lost_seconds=lost[each])
    # A lossier candidate has to be clearly faster.
    shortest = _WORTHWHILE_SPEED_UP * (step_seconds + min(lost.values()))
    best = next(each for each in lost if step_seconds + lost[each] <= shortest)
    return Decision(best, shares[best], is_fast_enough=False, lost_seconds=lost[best])


def _blocked_seconds(link: Link, candidate: Candidate, sizes: Sequence[int], step_seconds: float) -> float:
    """Returns the mean time per step for which a worker would wait."""
    ends = fragment_ends(sizes, candidate.num_fragments)
    late_seconds = [
        link.average_seconds(end - first, candidate.compression) - candidate.staleness * step_seconds
        for first, end in pairwise(ends)
    ]
    # Fragments that are in flight together share the link.
    excess = link.seconds_per_element[candidate.compression] * ends[-1] - candidate.period * step_seconds
    return max(sum(max(each, 0.0) for each in late_seconds), excess) / candidate.period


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
    """Looks at the model and the optimizer, and measures the link. The constructor is collective.

    Args:
        is_full_fine_tuning: whether all weights of a pretrained model are known to be trained.
    """

    def __init__(
        self,
        communicator: Communicator,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        is_full_fine_tuning: bool = False,
    ) -> None:
        self._is_full_fine_tuning = is_full_fine_tuning
        self._parameters = parameters = [each for each in model.parameters() if each.requires_grad]
        self._matrices = hidden_matrices(model)
        self._optimizer_name = " and ".join(
            dict.fromkeys(_title_of(type(each)) for each in parts_of(optimizer))
        )
        self._kind = _kind_of(optimizer)
        self._num_workers = communicator.size
        own = peak_rate(optimizer), communicator.local_size
        rates, self._ranks_on_host = zip(*communicator.allgather(own), strict=True)
        self.learning_rate: float = max(rates)
        """The peak learning rate for which to choose. A caller may change it in the same way on all ranks."""
        self._link: Link | None = None
        self._seconds_per_product = 0.0
        if communicator.size > 1 and parameters:
            # The learning rate may yet change, and with it the family.
            possible = self._candidates(0.0) + self._candidates(1.0)
            compressions = [each.compression for each in possible]
            num_elements = sum(each.numel() for each in parameters)
            self._link = measure_link(communicator, num_elements, parameters[0].device, compressions)
            if self._matrices and any(each.is_isotropic for each in possible):
                self._seconds_per_product = measure_isotropic_step(communicator, self._matrices)

    def _candidates(self, learning_rate: float) -> tuple[Candidate, ...]:
        family = family_of(self._kind, learning_rate, self._is_full_fine_tuning)
        return candidates_for(family, self._num_workers)

    def warning_about(self, algorithm: str, settings: dict[str, Any]) -> str:
        """Returns a warning if an earlier choice was made for fewer workers and does not suit these, or else ""."""
        family = family_of(self._kind, self.learning_rate, self._is_full_fine_tuning)
        return too_many_workers(family, algorithm, settings, self._num_workers)

    def suits_rate(self, learning_rate: float) -> bool:
        """Returns whether this peak rate leads to the same candidates as `self.learning_rate`."""
        return self._candidates(learning_rate) == self._candidates(self.learning_rate)

    def fits(self, candidate: Candidate, parameters: Sequence[nn.Parameter]) -> bool:
        """Returns whether a candidate can synchronise these parameters."""
        has_matrices = not set(self._matrices).isdisjoint(parameters)
        return candidate.num_fragments <= len(parameters) and (has_matrices or not candidate.is_isotropic)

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
        sizes, matrices = [each.numel() for each in parameters], set(self._matrices).intersection(parameters)
        isotropic_seconds = self._seconds_per_product * sum(
            newton_schulz_products(each.shape) for each in matrices
        )
        candidates = [each for each in self._candidates(self.learning_rate) if self.fits(each, parameters)]
        seconds = self._link.average_seconds(sum(sizes))
        repeats = f" (for each of {num_passes} backward passes, unless you use no_sync())" * (num_passes > 1)
        facts = f"an all-reduce takes {_duration(seconds)}{repeats} and a step {_duration(step_seconds)}"
        decision = decide(self._link, candidates, sizes, step_seconds, isotropic_seconds, num_passes)
        choice = self._explain(decision, facts, has_candidates=bool(candidates))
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

    def _explain(self, decision: Decision, facts: str, *, has_candidates: bool) -> Choice:
        best = decision.candidate
        if best is ALL_REDUCE and decision.is_fast_enough:
            return _choice(ALL_REDUCE, f"{facts}, so the link is fast enough")
        if not has_candidates:
            return _choice(
                ALL_REDUCE,
                f"no other setting has been validated for {self._optimizer_name} on this kind of model, although "
                f"{facts}: to wait less, name an algorithm and compare its loss",
            )
        if decision.is_fast_enough:
            optimizer = f"{self._optimizer_name} at a rate of {self.learning_rate:.2g}"
            why = f"this is the least lossy setting for {optimizer} that hides the communication"
        else:
            why = f"no setting is faster, although this one waits {100 * decision.blocked_share:.0f} % of the time"
        return _choice(best, f"{facts}, and {why}" + ("" if best is ALL_REDUCE else f" ({self._cost(best)})"))

    def _cost(self, candidate: Candidate) -> str:
        percent, most = 100 * (1 - candidate.loss_reduction), candidate.validated_workers
        cost = f"it cost up to {percent:.0f} % of the loss reduction on our tasks"
        if self._num_workers > most:
            return f"{cost}, which had at most {most} workers, so check its loss"
        return f"{cost}, and may cost more on yours"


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


def _kind_of(optimizer: torch.optim.Optimizer) -> str:
    """Returns "muon", "adam", "sgd" or "". It goes by class names, to include other libraries' implementations."""
    families = {_kind_of_class(type(each)) for each in parts_of(optimizer)}
    if families == {"muon", "adam"}:
        return "muon"
    return families.pop() if len(families) == 1 else ""


def _kind_of_class(optimizer_class: type) -> str:
    for each in optimizer_class.__mro__:
        if each.__name__ in _LOCAL_MUON_CLASSES or each is getattr(torch.optim, "Muon", None):
            return "muon"
        if match := _OPTIMIZER_CLASS.fullmatch(each.__name__):
            return match["family"].lower()
    return ""


def _title_of(optimizer_class: type) -> str:
    name = optimizer_class.__name__
    is_other_muon = "Muon" in name and not _kind_of_class(optimizer_class)
    return f"{name} (which is not torch.optim.Muon)" if is_other_muon else name


def _duration(seconds: float) -> str:
    return (
        f"{1e3 * seconds:.3g} ms"
        if seconds < 0.9995
        else f"{seconds:.{max(0, 2 - int(math.log10(seconds)))}f} s"
    )


def _choice(candidate: Candidate, because: str) -> Choice:
    return Choice(candidate, f"auto chose `{candidate.options}`, because {because}")
