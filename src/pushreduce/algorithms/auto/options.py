"""The rules by which settings are chosen. Each is a function of the measured facts alone.

- `forecast_option`: The ranks go on from a provisional step with their own gradient, until the mean comes.
- `streaming_option`: They take local steps, and average one fragment of the weights at a time. Ranks that divide the
  batches of a `Job` may take whole ones instead, if parts are too small to keep them busy.
- `one_host_option`: The fastest host computes every batch, and streams its weights to the others.

A worker is what takes local steps: a single rank, or all ranks of a host together. An outer step applies the
workers' mean change to a fragment. A candidate's staleness is the number of steps for which a fragment is in
flight, and its period is the number of steps in which all fragments are averaged once.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from pushreduce.algorithms.auto.candidates import (
    ALL_REDUCE,
    FORECAST,
    FORMATS,
    Candidate,
    all_streaming,
    only_worker,
    relative_steps,
    with_low_floor,
)
from pushreduce.algorithms.auto.facts import NEGLIGIBLE_SECONDS, Facts, Job
from pushreduce.algorithms.auto.measurement import Link
from pushreduce.algorithms.auto.speeds import EQUAL, Speeds

_OVERLAPPED_SHARE = 0.2
"""The share of a step for which all-reduce SGD's transfers are taken to run beside the backward pass."""
TOLERANCE = 1.03
"""The factor within which two step times count as equal, so that the more exact option is preferred."""
_GAIN_OF_WHOLE_BATCHES = 1.3
"""The speed-up over divided batches that whole ones must reach."""
_BITS_OF_FORECAST = (16, 8, 4, 3)
"""The numbers of bits in which a forecast may send gradients.

With 2 bits, Adam's steps shrink by up to a quarter, and the model is no nearer to one machine's than after local steps.
"""
_COPIES_IN_FORECAST = 17
"""The time that a forecast in 16 bits adds to a step, in copies of the weights."""
_HEADROOM = 1.05
"""The factor on an average's measured time when a forecast's bits are chosen, because a saturated link is slower."""
_HEADROOM_OF_UNEVEN_STEPS = 1.2
"""The headroom if the steps differ in length. It is larger, because a short step must hide its average too."""
_MIN_OWN_STEPS = 200
"""The fewest steps that whole batches must leave to the fastest rank. A shorter run cannot make up for lost updates."""
_MIN_USEFUL_SHARE = 0.8
"""Parts are too small if the ranks compute less than this share of the samples that they would in whole batches."""
_ARRIVAL_MARGIN = 1.25
"""The time that messages get to arrive if one host computes alone, as a multiple of their predicted time."""
_MAX_ARITHMETIC_SHARE = 0.01
"""The largest share of its time that a host which computes alone may spend on compression and outer steps."""


class Option(NamedTuple):
    """A candidate, with what is predicted for it in this job."""

    candidate: Candidate
    seconds: float
    """The time for one batch of the `Job`, or without one for the slowest rank's step, including all overhead."""
    blocked_share: float = 0.0
    """The share of their time for which the workers wait. It is set only for options that come from `decide`."""
    price: float = 1.0
    """The number of steps that the option is assumed to need, as a multiple of all-reduce SGD's."""
    takes_whole_batches: bool = False
    """Whether the workers take whole batches of the `Job` at their own pace, instead of parts."""


# -- a forecast ----------------------------------------------------------------------------------------------------


def forecast_option(facts: Facts) -> Option:
    """Returns the forecast with as many bits as a step hides."""
    job = facts.job or Job()
    headroom = _HEADROOM_OF_UNEVEN_STEPS if job.has_uneven_steps else _HEADROOM
    # The headroom affects only the choice of bits, and not the time that the option predicts.
    cautious_seconds = {
        bits: _seconds_with_forecast(facts, job, bits, headroom) for bits in _BITS_OF_FORECAST
    }
    bits = _most_bits(cautious_seconds, facts.step_seconds)
    return Option(FORECAST.with_settings(compression=FORMATS[bits]), _seconds_with_forecast(facts, job, bits))


def _seconds_with_forecast(facts: Facts, job: Job, bits: int, factor: float = 1.0) -> float:
    """Returns the time of a step with a forecast, which takes as long as the slower of computing and averaging.

    Args:
        factor: The time of an average, as a multiple of its prediction.
    """
    average = factor * gradient_seconds(facts, bits)
    # With fewer bits, the provisional step and the encoding take about as long as an outer step's arithmetic.
    added = max(_COPIES_IN_FORECAST * facts.copy_seconds, facts.arithmetic_seconds if bits < 16 else 0.0)
    last_average = average / job.num_steps  # No step hides it.
    return max(facts.step_seconds + added, average) + last_average


def _most_bits(seconds: dict[int, float], step_seconds: float) -> int:
    """Returns the largest number of bits with which a step is about as fast as with the best one, or hardly waits.

    Args:
        seconds: the time of a step for each number of bits.
        step_seconds: the time of a step without communication.
    """
    longest_accepted = max(TOLERANCE * min(seconds.values()), step_seconds + NEGLIGIBLE_SECONDS)
    return max(bits for bits in seconds if seconds[bits] <= longest_accepted)


def gradient_seconds(facts: Facts, bits: int) -> float:
    """Returns the time to average the gradients among all ranks."""
    if bits == 16 and FORMATS[16] in facts.link.seconds_per_element:
        return facts.link.average_seconds(facts.num_elements, FORMATS[16])
    # Encoding takes about as long for any number of bits, and the rest of the time follows the bytes.
    # The time of encoding is taken from 4 bits, which is the compressed format that has been measured.
    seconds_in_4_bits = facts.num_elements * facts.link.seconds_per_element[FORMATS[4]]
    coding = max(seconds_in_4_bits - _transfer_seconds(facts, 4), 0.0)
    return facts.link.latency_seconds + _transfer_seconds(facts, bits) + coding


def _transfer_seconds(facts: Facts, bits: int) -> float:
    """Returns the time that an average of the whole model spends on the link, without latency and encoding."""
    float32_seconds = facts.num_elements * facts.link.seconds_per_element["none"]
    return float32_seconds * bits / 32


# -- local steps ---------------------------------------------------------------------------------------------------


def streaming_option(facts: Facts) -> Option:
    """Returns the local steps that are expected to reach a given loss soonest."""
    if facts.job is None:
        return _with_own_batches(facts)
    divided = _with_divided_batches(facts, facts.job)
    whole = _whole_batches(facts, facts.job)
    if whole is None or _GAIN_OF_WHOLE_BATCHES * whole.seconds > divided.seconds:
        return divided
    # Whole batches save time but lose updates, so they must also be faster after their `price` is counted.
    return min(divided, whole, key=lambda option: option.seconds * option.price)


def _with_divided_batches(facts: Facts, job: Job) -> Option:
    """Returns the option of local steps on divided batches, whose parts take all ranks equally long."""
    equal_seconds = [facts.batch.divided] * len(facts.seconds_by_rank)
    option = _with_own_batches(replace(facts, seconds_by_rank=equal_seconds))
    # The averages at the end of the job are spread over its steps.
    return option._replace(seconds=option.seconds + _drain_seconds(facts, option.candidate) / job.num_steps)


def _whole_batches(facts: Facts, job: Job) -> Option | None:
    """Returns the option in which each rank takes whole batches at its own pace.

    It returns None if the job does not allow that, if parts of batches keep the ranks busy, or if the job is too short.
    """
    if not (job.may_take_own_pace and facts.can_compare_hosts):
        return None
    by_rank = facts.batch.by_rank  # This is each rank's time for a whole batch.
    # This is the speed of all ranks together over that of the fastest. Times of 1 s and 2 s give 1.5.
    total_speed = sum(min(by_rank) / rank_seconds for rank_seconds in by_rank)
    # The ranks are busy with parts if whole batches would not come much faster than divided ones.
    are_busy = min(by_rank) / total_speed >= _MIN_USEFUL_SHARE * facts.batch.divided
    steps_of_fastest_rank = job.num_steps / total_speed
    if are_busy or steps_of_fastest_rank < _MIN_OWN_STEPS:
        return None
    option = _with_own_batches(replace(facts, seconds_by_rank=by_rank, pace="own"))
    return option._replace(
        takes_whole_batches=True,
        # Without overhead, the ranks together finish a batch every `min(by_rank) / total_speed` seconds. The
        # overhead is taken to slow all by the same factor as the slowest, `option.seconds / max(by_rank)`.
        seconds=min(by_rank) * option.seconds / max(by_rank) / total_speed,
        # The ranks act like one batch that is k = `total_speed` times as large. That is assumed to divide the steps
        # by only the square root of k, so the job needs the square root of k times as many batches.
        price=option.price * math.sqrt(total_speed),
    )


def one_host_option(facts: Facts, rank: int, seconds_alone: float) -> Option:
    """Returns the option in which the worker of `rank` computes every batch, for which it needs `seconds_alone`."""
    # This candidate only supplies the number of fragments and their format, which the staleness does not change.
    template = only_worker(worker=0, staleness=1, offload=False)
    # A period must be long enough for all fragments to arrive, and for their arithmetic to be negligible.
    period_seconds = max(
        _ARRIVAL_MARGIN * _drain_seconds(facts, template), facts.arithmetic_seconds / _MAX_ARITHMETIC_SHARE
    )
    # Each fragment gets an equal part of the period, rounded up to whole steps.
    staleness = max(math.ceil(period_seconds / template.num_fragments / seconds_alone), 1)
    candidate = _adapted(facts, only_worker(facts.worker_of_rank[rank], staleness, offload=facts.offloads))
    # On a fast link, rounding would change the model and save no time.
    if _transfer_seconds(facts, 32) < NEGLIGIBLE_SECONDS:
        candidate = candidate.with_settings(compression=FORMATS[32])
    last_averages = _drain_seconds(facts, candidate) / (facts.job or Job()).num_steps
    overhead = facts.arithmetic_seconds / candidate.period + facts.host_seconds + last_averages
    return Option(candidate, seconds_alone + overhead)


def _drain_seconds(facts: Facts, candidate: Candidate) -> float:
    """Returns the time to average all fragments one after the other, as the workers do at the end of a job."""
    num_fragments = candidate.num_fragments
    return num_fragments * facts.link.average_seconds(
        facts.num_elements / num_fragments, candidate.compression
    )


def _with_own_batches(facts: Facts) -> Option:
    """Returns the best local steps if `facts.seconds_by_rank` are the times of the ranks' own batches."""
    step_seconds = max(facts.seconds_by_rank)
    candidates = all_streaming(offload=facts.offloads, outer=facts.outer, speed_ratio=facts.speeds.ratio)
    decision = decide(
        facts.link,
        candidates,
        facts.num_elements,
        facts.num_workers,
        step_seconds,
        facts.arithmetic_seconds,
        speeds=facts.speeds,
        may_all_reduce=False,
        host_seconds=facts.host_seconds,
    )
    seconds = step_seconds + decision.lost_seconds
    price = relative_steps(decision.candidate, facts.num_workers)
    return Option(_adapted(facts, decision.candidate), seconds, decision.blocked_share, price)


def _adapted(facts: Facts, candidate: Candidate) -> Candidate:
    """Returns a candidate for local steps with the settings that the job's optimizer, pace and hosts call for."""
    if facts.may_oscillate:  # SGD with high momentum may oscillate unless `outer_floor` is low.
        candidate = with_low_floor(candidate)
    if facts.pace != "equal":  # The caller requires or allows that fast workers take more steps.
        candidate = candidate.with_settings(pace="own")
    are_hosts_workers = bool(facts.host_of_rank)
    return candidate.with_settings(worker="host") if are_hosts_workers else candidate


@dataclass(frozen=True)
class Decision:
    """A candidate that `decide` has considered, with its predicted overhead."""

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
    *,
    speeds: Speeds = EQUAL,
    may_all_reduce: bool = True,
    host_seconds: float = 0.0,
) -> Decision:
    """Chooses among all-reduce SGD and `candidates`, by the time in which they are expected to reach the same loss.

    That time is the step time multiplied by `relative_steps`, the number of steps that a candidate is assumed
    to need as a multiple of all-reduce SGD's. When the candidates compete with each other, waiting is the
    only overhead that counts. The winner is then compared with all-reduce SGD, with all of its overhead.

    It takes single values instead of `Facts`, because `pushreduce plan` and hosts that join know only some of them.

    Args:
        step_seconds: the time of the slowest rank's step without communication.
        arithmetic_seconds: the time of a candidate's compression and outer step for the whole model.
        speeds: the workers' relative speeds, if `candidates` let each take its own pace.
        may_all_reduce: whether all-reduce SGD may be chosen. If not, there must be a candidate.
        host_seconds: the time that the exchange within a host adds to each step of the `candidates`.
    """
    all_reduce_seconds = link.average_seconds(num_elements)
    blocked = max(all_reduce_seconds - _OVERLAPPED_SHARE * step_seconds, 0.0)
    all_reduce = Decision(ALL_REDUCE, _blocked_share(blocked, step_seconds), blocked)
    if may_all_reduce and all_reduce_seconds < NEGLIGIBLE_SECONDS and speeds == EQUAL:
        return all_reduce

    local_steps = []
    for candidate in candidates:
        transfer = link.average_seconds(num_elements / candidate.num_fragments, candidate.compression)
        # A fragment has `staleness` steps to arrive, so its transfer is spread over that many steps.
        blocked = max(transfer / candidate.staleness - step_seconds - host_seconds, 0.0)
        lost = blocked + arithmetic_seconds / candidate.period + host_seconds
        local_steps.append(Decision(candidate, _blocked_share(blocked, step_seconds + host_seconds), lost))

    def steps_of_slowest(decision: Decision) -> float:
        """Returns the steps that the slowest rank must take, as a multiple of those under all-reduce SGD."""
        # At their own pace, the workers train on `speeds.gain` times as many samples in each of those steps.
        gain = 1.0 if decision.candidate is ALL_REDUCE else speeds.gain
        return relative_steps(decision.candidate, num_workers, speeds.ratio) / gain

    finalists = [all_reduce] if may_all_reduce else []
    if local_steps:
        # The arithmetic is left out here: a longer period just to save some would cost a short run more than it saves.
        # Waiting stretches a step by 1 / (1 - `blocked_share`).
        best_for_link = min(
            local_steps,
            key=lambda decision: steps_of_slowest(decision) / max(1 - decision.blocked_share, 1e-12),
        )
        finalists.append(best_for_link)
    return min(
        finalists, key=lambda decision: (step_seconds + decision.lost_seconds) * steps_of_slowest(decision)
    )


def _blocked_share(blocked_seconds: float, compute_seconds: float) -> float:
    """Returns the share of a step that is spent waiting. It is 0 if both times are 0."""
    return blocked_seconds / (blocked_seconds + compute_seconds) if blocked_seconds > 0 else 0.0
