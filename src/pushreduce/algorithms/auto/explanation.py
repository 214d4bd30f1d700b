"""Tells the user what a choice gives them, and why it was made.

If the ranks divide the batches of a `Job`, the result is compared with one machine's. It is compared with DDP's if the
script is written for DDP, or if there is no job, which means that each rank has batches of its own.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence

from pushreduce.algorithms.auto.candidates import WHITENED, Candidate
from pushreduce.algorithms.auto.facts import Facts, Job, are_unequal
from pushreduce.algorithms.auto.options import Streaming
from pushreduce.algorithms.auto.speeds import EQUAL
from pushreduce.algorithms.base.shares import StepTime
from pushreduce.communication.runtime.job import job_facts

_MANY_WORKERS = 8
"""The number of workers above which the reason for local steps also asks the user to check the loss."""
_MAX_BLOCKED_SHARE = 0.1
"""Communication counts as hidden if the workers wait for at most this share of their time."""
COMPARED_FEATURES = (
    "the script gathers features from all ranks, which are comparable only if their weights are equal"
)


def reason_for_forecast(candidate: Candidate, facts: Facts) -> str:
    """Returns two lines: what the user gets, and then the settings with their reasons and conditions."""
    seconds = facts.link_in(candidate.bits).average_seconds(facts.num_elements)
    return (
        f"you get nearly {result_of(facts.job)}\n"
        f"forecast chose `{candidate.pasteable}`, because {_step_of(facts)} and averaging its gradients in "
        f"{candidate.bits} bits {duration(seconds)}. A forecast can raise the loss if a high learning "
        f"rate has no warm-up{_conditions(facts)}"
    )


def reason_for_streaming(option: Streaming, facts: Facts) -> str:
    """Returns the same two lines for local steps."""
    schedule = option.schedule
    because = f"averaging the model in {schedule.bits} bits takes {duration(schedule.seconds)} and {_step_of(facts)}"
    if facts.host_seconds:
        because += f", plus {duration(facts.host_seconds)} if a host's GPUs are one worker"
    with_waiting = schedule.with_waiting(option.step_seconds)
    blocked_seconds = with_waiting - option.step_seconds
    if blocked_seconds <= _MAX_BLOCKED_SHARE * with_waiting:
        because += ", and this setting hides the communication"
    else:
        percent = round(100 * blocked_seconds / with_waiting)
        because += f", so that even the longest period waits {percent} % of the time"
    if facts.offloads:
        because += ", with its state in host memory because a GPU has no room for it"
    if facts.speeds != EQUAL:
        because += (
            f" (at their own pace, the workers train on {facts.speeds.gain:.1f} times as many samples "
            "as with equal steps)"
        )
    if option.takes_whole_batches:
        because += (
            ". Each rank takes whole batches, because parts would not keep it busy. The weights then get fewer "
            "updates than on one machine"
        )
    if facts.num_workers > _MANY_WORKERS:
        because += ". With so many workers, local steps are more likely to raise the loss, so check it"
    if facts.obstacle_to_hosts:
        because += (
            f". There is one worker per rank instead of one per host, because {facts.obstacle_to_hosts}"
        )
    return (
        f"you get {different_model(option.candidate, reference_of(facts.job))}\n"
        f"streaming chose `{option.candidate.pasteable}`, because {because}"
        f"{_differences_of(facts.job)}{_conditions(facts)}"
    )


def reason_for_one_host(candidate: Candidate, step: StepTime, job: Job | None) -> str:
    """Returns the same two lines for a host that takes over from all, whose steps have taken these times."""
    if step.computing < step.alone:
        condition = (
            f"communication would have to take less than {duration(step.alone - step.computing)} per step instead of "
            f"{duration(step.waiting)}: use a faster link or larger batches, or the algorithm forecast or streaming"
        )
    else:
        condition = "a batch would have to be larger, because dividing this one saves no time"
    return (
        f"you get nearly {result_of(job)}\n"
        f"auto chose `{candidate.pasteable}`, because a step takes {duration(step.together)} on all hosts and "
        f"{duration(step.alone)} on that of rank {step.fastest_rank}, which therefore computes every batch alone. "
        f"For the other hosts to be useful, {condition}"
    )


def result_of(job: Job | None) -> str:
    """Describes the result of averaged gradients. It is the same model only if nothing is known to differ."""
    if job is not None and job.differences:
        return f"{reference_of(job)} steps, except that {'; '.join(job.differences)}"
    return same_as(reference_of(job))


def reference_of(job: Job | None) -> str:
    """Returns whose model the job aims at."""
    return "DDP's" if job is None or job.follows_ddp else "one machine's"


def same_as(reference: str) -> str:
    """Promises the result of `reference`, such as "DDP's", unless the user lets the hosts differ."""
    if job_facts.are_differences_allowed():
        return f"{reference} steps, except that the hosts may differ ({job_facts.ALLOW})"
    return f"the same model as {reference}"


def since_resuming(line: str) -> str:
    """Limits a line's promise to the steps of this start. The earlier ones may have been rounded, or local steps."""
    line = line.replace("the same model as under torchrun", "the same model as torchrun's")
    start = "" if "from step " in line else " from the point of resuming on"
    return re.sub(r"the same model as ([\w ]+?'s)", rf"\1 steps{start}", line)


def unlike_ddp(*, has_equal_weights: bool) -> str:
    """Returns the sentence about what differs from DDP under an algorithm."""
    own = (
        "keeps its own buffers" if has_equal_weights else "has its own weights and buffers between the steps"
    )
    return f"Unlike under DDP, each rank {own}, and code that reads or clips .grad may see only that rank's gradient"


def _step_of(facts: Facts) -> str:
    """Returns a clause with the time of a step without communication."""
    is_divided = facts.job is not None and not facts.job.follows_ddp
    shortest = "" if facts.speeds == EQUAL else f"{duration(facts.step_seconds / facts.speeds.ratio)} to "
    return f"{'a divided batch' if is_divided else 'a step'} takes {shortest}{duration(facts.step_seconds)}"


def _conditions(facts: Facts) -> str:
    """Returns further sentences about what differs from DDP, or about the limits of divided batches."""
    if facts.job is not None and facts.job.follows_ddp:
        return f"{_pace_of_ddp(facts.seconds_by_rank)}. {unlike_ddp(has_equal_weights=False)}"
    return limits_of(facts.job, len(facts.seconds_by_rank))


def _differences_of(job: Job | None) -> str:
    """Returns a further sentence about what differs from one machine however the ranks average, or ""."""
    return f". Unlike on one machine, {'; '.join(job.differences)}" if job and job.differences else ""


def limits_of(job: Job | None, num_ranks: int) -> str:
    """Returns further sentences about what the result of divided batches rests on, and about idle ranks."""
    text = ""
    if job is not None and job.rests_on_checks:
        text += ". That needs a loss that goes on treating each row by itself"
    if job is not None and job.batch_size < num_ranks:
        text += f". A step has work for only {job.batch_size} of the {num_ranks} processes, so the others must idle"
    return text


def _pace_of_ddp(seconds: Sequence[float]) -> str:
    """Returns a sentence about the slowest rank, if the others wait for it."""
    if not are_unequal(seconds):
        return ""
    return (
        f". Rank {seconds.index(max(seconds))} sets the pace, because its step takes {duration(max(seconds))} and "
        f"that of the fastest {duration(min(seconds))}"
    )


def different_model(candidate: Candidate, reference: str) -> str:
    """Describes the result of local steps, in comparison with `reference`, which is "DDP's" or "one machine's"."""
    distance = "may move much farther" if candidate.settings["outer"] == WHITENED else "move about as far"
    return f"a different model from {reference} (its weights {distance})"


def warning_about(option: Streaming, facts: Facts) -> str:
    """Returns a warning if the fastest host alone would probably reach the same loss sooner despite slower steps."""
    job = facts.job
    if job is None or not facts.can_compare_hosts or option.takes_whole_batches:
        return ""
    # The averages at the end of the job are spread over its steps.
    seconds = option.schedule.with_waiting(option.step_seconds) + option.schedule.seconds / job.num_steps
    # The faster steps must make up for about one period of steps, which are lost because the other hosts see them late.
    if not 1 < facts.batch.alone / seconds <= 1 + (option.candidate.period - 1) / job.num_steps:
        return ""
    return (
        f"warning: the hosts average only every {option.candidate.period} of the job's {job.num_steps:.0f} steps, "
        "so the fastest alone probably reaches the same loss sooner: train on that host, or use a faster link"
    )


def duration(seconds: float) -> str:
    """Formats a time with about three significant digits and its unit, such as "12.3 ms" or "4.50 s"."""
    if seconds < 0.9995:  # Anything longer would be rounded to 1000 ms.
        return f"{1e3 * seconds:.3g} ms"
    num_decimals = max(0, 2 - int(math.log10(seconds)))
    return f"{seconds:.{num_decimals}f} s"
