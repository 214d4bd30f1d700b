"""The rules by which settings follow from the measured times of a step and of an average.

- `forecast_bits`: The ranks go on from a provisional step with their own gradient, until the mean comes.
- `streaming_option`: They take local steps, and average one fragment of the weights at a time.
- `one_host_option`: The fastest host computes every batch, and streams its weights to the others.

A worker is what takes local steps: a single rank, or all ranks of a host together. An outer step applies the
workers' mean change to a fragment. The staleness is the number of steps for which a fragment is in flight, and the
period is the number of steps in which all fragments are averaged once.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from pushreduce.algorithms.auto.candidates import (
    FORMATS,
    MIN_PERIOD,
    Candidate,
    only_worker,
    streaming,
    with_low_floor,
)
from pushreduce.algorithms.auto.facts import NEGLIGIBLE_SECONDS, Facts, Job
from pushreduce.compression.link_probe import Link

TOLERANCE = 1.03
"""The factor within which two step times count as equal, so that the more exact option is preferred."""
_BITS_OF_FORECAST = (16, 8, 4, 3)
"""The numbers of bits in which a forecast may send gradients.

With 2 bits, Adam's steps shrink by up to a quarter, and the model is no nearer to one machine's than after local steps.
"""
_HEADROOM = 1.05
"""The factor on an average's measured time when a forecast's bits are chosen, because a saturated link is slower."""
_HEADROOM_OF_UNEVEN_STEPS = 1.2
"""The headroom if the steps differ in length. It is larger, because a short step must hide its average too."""
_MAX_PERIOD = 24
"""The longest period. Beyond it, the steps wait for the link, because the workers drift apart between two averages."""
_MIN_FRAGMENTS = 3
"""The fewest fragments, if the period allows that many. The one in flight takes three times its size in memory."""
_DELAY_WORTH_2_BITS = 0.7
"""Local steps take 2 bits instead of 4 if that shortens their delay to this share.

A smaller gain is not worth it, because the coarser rounding also moves the weights away from one machine's.
"""
_GAIN_OF_WHOLE_BATCHES = 1.3
"""The speed-up over divided batches that whole ones must reach."""
_MIN_OWN_STEPS = 200
"""The fewest steps that whole batches must leave to the fastest rank. A shorter run cannot make up for lost updates."""
_ARRIVAL_MARGIN = 1.25
"""The time that messages get to arrive if one host computes alone, as a multiple of their measured time."""
_MAX_ARITHMETIC_SHARE = 0.01
"""The largest share of its time that a host which computes alone may spend on compression and outer steps."""


# -- a forecast ----------------------------------------------------------------------------------------------------


def forecast_bits(facts: Facts) -> int:
    """Returns the most bits whose average fits behind a step. If none does, it takes the most among the fastest.

    Like `BitChooser`, it counts a width with the time of its bytes alone until it has been timed. So it times only
    the widths that may win.
    """
    has_uneven_steps = facts.job is not None and facts.job.has_uneven_steps
    headroom = _HEADROOM_OF_UNEVEN_STEPS if has_uneven_steps else _HEADROOM
    step_seconds = facts.step_seconds
    averages = {
        bits: facts.link.average_seconds(facts.num_elements * bits / 32) for bits in _BITS_OF_FORECAST
    }
    timed = set()
    while True:
        # A step with a forecast takes as long as the slower of computing and averaging.
        fastest = max(step_seconds, headroom * min(averages.values()))
        accepted = max(TOLERANCE * fastest, step_seconds + NEGLIGIBLE_SECONDS)
        best = max(bits for bits, seconds in averages.items() if headroom * seconds <= accepted)
        if best in timed:
            return best
        averages[best] = facts.link_in(best).average_seconds(facts.num_elements)
        timed.add(best)


# -- local steps ---------------------------------------------------------------------------------------------------


class Schedule(NamedTuple):
    """How local steps send the model."""

    bits: int
    num_fragments: int
    staleness: int
    seconds: float
    """The time in which the link averages all fragments, one after the other."""

    @property
    def period(self) -> int:
        return self.num_fragments * self.staleness

    @property
    def delay(self) -> float:
        """The mean number of steps until the others see a step, which waits for its fragment and then travels."""
        return self.period / 2 + self.staleness

    def with_waiting(self, step_seconds: float) -> float:
        """Returns the time of a step that computes for `step_seconds`, and may then have to wait for the link."""
        return max(step_seconds, self.seconds / self.period)


def schedule_for(
    link_in: Callable[[int], Link], num_elements: int, step_seconds: float, speed_ratio: float = 1.0
) -> Schedule:
    """Returns the schedule in 4 bits, or that in 2 if it clearly shortens the delay or saves waiting.

    Args:
        link_in: returns the times of an average in a number of bits.
        step_seconds: the time of the slowest worker's step, in which the period and the staleness are counted.
        speed_ratio: the steps that the fastest worker takes in that time.
    """
    min_period = max(math.ceil(MIN_PERIOD / speed_ratio), 2)
    in_4_bits = _shortest_schedule(4, link_in(4), num_elements, step_seconds, min_period)
    if in_4_bits.period == min_period:  # Fewer bits cannot gain anything, so they need not be timed.
        return in_4_bits
    in_2_bits = _shortest_schedule(2, link_in(2), num_elements, step_seconds, min_period)
    saves_waiting = in_4_bits.with_waiting(step_seconds) > TOLERANCE * in_2_bits.with_waiting(step_seconds)
    return in_2_bits if saves_waiting or are_2_bits_worth_it(in_4_bits.delay, in_2_bits.delay) else in_4_bits


def are_2_bits_worth_it(delay_in_4_bits: float, delay_in_2_bits: float) -> bool:
    """Returns whether 2 bits let the workers see each other's steps so much sooner as to make up for the rounding."""
    return delay_in_2_bits <= _DELAY_WORTH_2_BITS * delay_in_4_bits


def _shortest_schedule(
    bits: int, link: Link, num_elements: int, step_seconds: float, min_period: int
) -> Schedule:
    """Returns the schedule with the shortest delay in which each fragment arrives within `staleness` steps.

        period = staleness x ceil(transfer / (staleness x step - latency))

    `transfer` is the time of the whole model without the latency. The second factor is the number of fragments.
    """
    latency = link.latency_seconds
    transfer = num_elements * link.seconds_per_element
    # Where even the longest period is too short, waiting lengthens the steps until it is long enough.
    step = max(step_seconds, TOLERANCE * (_MIN_FRAGMENTS * latency + transfer) / _MAX_PERIOD, 1e-9)

    def schedule_with(staleness: int) -> Schedule:
        fewest = min_period if staleness == 1 else _MIN_FRAGMENTS
        num_fragments = max(math.ceil(transfer / (staleness * step - latency)), fewest)
        return Schedule(bits, num_fragments, staleness, num_fragments * latency + transfer)

    stalenesses = range(1, _MAX_PERIOD // _MIN_FRAGMENTS + 1)
    schedules = [schedule_with(staleness) for staleness in stalenesses if staleness * step > latency]
    allowed = [schedule for schedule in schedules if schedule.period <= _MAX_PERIOD]
    return min(allowed, key=lambda schedule: schedule.delay)


class Streaming(NamedTuple):
    """The settings of `streaming`, with what they rest on."""

    candidate: Candidate
    schedule: Schedule
    step_seconds: float
    """The time of the slowest worker's step without waiting."""
    takes_whole_batches: bool
    """Whether the workers take whole batches of the `Job` at their own pace, instead of parts."""


def streaming_option(facts: Facts) -> Streaming:
    """Returns the local steps that average as often as the link allows."""
    takes_whole_batches = _are_parts_too_small(facts)
    if takes_whole_batches:
        facts = replace(facts, job=None, seconds_by_rank=facts.batch.by_rank, pace="own")
    step_seconds = facts.step_seconds + facts.host_seconds
    schedule = schedule_for(facts.link_in, facts.num_elements, step_seconds, facts.speeds.ratio)
    candidate = streaming(
        schedule.period, schedule.staleness, schedule.bits, facts.offloads, outer=facts.outer
    )
    return Streaming(_adapted(facts, candidate), schedule, step_seconds, takes_whole_batches)


def _are_parts_too_small(facts: Facts) -> bool:
    """Returns whether parts of a batch leave the ranks so idle that they should take whole ones at their own pace."""
    job = facts.job
    if job is None or not (job.may_take_own_pace and facts.can_compare_hosts):
        return False
    by_rank = facts.batch.by_rank  # This is each rank's time for a whole batch.
    # This is the speed of all ranks together over that of the fastest. Times of 1 s and 2 s give 1.5.
    total_speed = sum(min(by_rank) / rank_seconds for rank_seconds in by_rank)
    gain = facts.batch.divided / (min(by_rank) / total_speed)
    # The ranks would act like one batch that is `total_speed` times as large. That is assumed to divide the steps by
    # only its square root, so the job would need the square root times as many batches.
    needed_gain = max(_GAIN_OF_WHOLE_BATCHES, math.sqrt(total_speed))
    return gain >= needed_gain and job.num_steps / total_speed >= _MIN_OWN_STEPS


def one_host_option(
    facts: Facts, rank: int, seconds_alone: float, arithmetic_seconds: float
) -> tuple[Candidate, float]:
    """Returns the settings with which the worker of `rank` computes every batch, and the time of its step.

    Args:
        seconds_alone: the time in which that worker computes a batch.
        arithmetic_seconds: the time to compress the whole model and take an outer step.
    """
    # This candidate only supplies the number of fragments and their format, which the staleness does not change.
    template = only_worker(worker=0, staleness=1, offload=False)
    num_fragments = template.num_fragments
    sending_seconds = num_fragments * facts.link_in(template.bits).average_seconds(
        facts.num_elements / num_fragments
    )
    # A period must be long enough for all fragments to arrive, and for their arithmetic to be negligible.
    period_seconds = max(_ARRIVAL_MARGIN * sending_seconds, arithmetic_seconds / _MAX_ARITHMETIC_SHARE)
    # Each fragment gets an equal part of the period, rounded up to whole steps.
    staleness = max(math.ceil(period_seconds / num_fragments / seconds_alone), 1)
    candidate = _adapted(facts, only_worker(facts.worker_of_rank[rank], staleness, offload=facts.offloads))
    # On a fast link, rounding would change the model and save no time.
    if facts.num_elements * facts.link.seconds_per_element < NEGLIGIBLE_SECONDS:
        candidate = candidate.with_settings(compression=FORMATS[32])
    last_averages = sending_seconds / (facts.job or Job()).num_steps
    overhead = arithmetic_seconds / candidate.period + facts.host_seconds + last_averages
    return candidate, seconds_alone + overhead


def _adapted(facts: Facts, candidate: Candidate) -> Candidate:
    """Returns a candidate for local steps with the settings that the job's optimizer, pace and hosts call for."""
    if facts.may_oscillate:  # SGD with high momentum may oscillate unless `outer_floor` is low.
        candidate = with_low_floor(candidate)
    if facts.pace != "equal":  # The caller requires or allows that fast workers take more steps.
        candidate = candidate.with_settings(pace="own")
    are_hosts_workers = bool(facts.host_of_rank)
    return candidate.with_settings(worker="host") if are_hosts_workers else candidate
