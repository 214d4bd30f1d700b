"""The choice of `streaming` for a job with --join, whose hosts come and go.

The hosts always run Local SGD, which averages one fragment of the model in each round. A host may start before it has a
link to measure. A round lasts as long as it needs, so the number of local steps adapts to the link by itself. Only the
number of bits per element is left to choose, from the first rounds after each change in the set of hosts.

The outer step applies the hosts' mean change to a fragment. `SCALED` and `WHITENED` are two kinds of it, and
`outer` names the kind. A `Candidate` is an algorithm with a dictionary of its settings.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, Literal

import torch

from pushreduce.algorithms.auto.candidates import SCALED, WHITENED, Candidate, streaming, with_low_floor
from pushreduce.algorithms.auto.choice import Choice, may_oscillate
from pushreduce.algorithms.auto.explanation import different_model, duration
from pushreduce.algorithms.auto.facts import NEGLIGIBLE_SECONDS
from pushreduce.algorithms.auto.options import are_2_bits_worth_it
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.compression.formats import format_named

_NUM_FRAGMENTS = 4
_FIRST_BITS: Final = 4
"""The number of bits per element with which every host starts."""
_FEWER_BITS: Final = 2
"""The number of bits per element for a link that is too slow for `_FIRST_BITS`."""


def first_choice(optimizer: torch.optim.Optimizer, outer: str) -> Choice:
    """Returns the choice with which every host starts."""
    # At its own pace, a host takes further steps until a round ends. `measure_link` makes the hosts time
    # their first rounds, and call `choose_bits`.
    candidate = _candidate(_FIRST_BITS, outer).with_settings(pace="own", measure_link=True)
    # SGD with high momentum needs a low `outer_floor`, or the whitened outer step may make it oscillate.
    candidate = with_low_floor(candidate) if may_oscillate(optimizer) else candidate
    description_of_result = different_model(candidate, "one machine's")
    return Choice(candidate, f"you get {description_of_result}. streaming starts with `{candidate.options}`")


def _candidate(bits: int, outer: str) -> Candidate:
    """Returns streaming Local SGD with `_NUM_FRAGMENTS` fragments, a staleness of 1 and no offloading."""
    staleness = 1
    period = _NUM_FRAGMENTS  # One fragment leaves in each step.
    offload = False
    return streaming(period, staleness, bits, offload, outer=outer)


def with_bits(settings: LocalSGDSettings, bits: int) -> LocalSGDSettings:
    """Returns the settings with the compression and the outer step that `streaming` has for this number of bits."""
    chosen = _candidate(bits, settings.outer).settings
    # A candidate with the scaled outer step sets no learning rate or momentum, so only compression changes.
    names = chosen.keys() & {"compression", "outer_lr", "outer_momentum"}
    return replace(settings, **{name: chosen[name] for name in names})


def with_outer(settings: LocalSGDSettings, *, is_scaled: bool) -> LocalSGDSettings:
    """Returns the settings with the outer step with which the job has begun: the scaled or else the whitened one.

    Only settings from `first_choice`, which are recognised by `measure_link`, are changed, and only from one of these
    two outer steps to the other.
    """
    outer = SCALED if is_scaled else WHITENED
    has_other_of_the_two = {settings.outer, outer} == {SCALED, WHITENED}
    if not (settings.measure_link and has_other_of_the_two):
        return settings
    # The defaults supply the values that the candidate does not set.
    chosen = vars(LocalSGDSettings()) | _candidate(_FIRST_BITS, outer).settings
    return replace(settings, **{name: chosen[name] for name in ("outer", "outer_lr", "outer_momentum")})


def choose_bits(
    settings: LocalSGDSettings,
    num_elements: int,
    latency_seconds: float,
    seconds_per_byte: float,
    seconds_by_host: Sequence[float],
) -> tuple[Literal[2, 4], str]:
    """Returns the number of bits for the measured times of a round, and a line that gives the reason.

    Args:
        settings: the current settings, of which only the kind of outer step is read.
        num_elements: the length of a fragment.
        latency_seconds, seconds_per_byte: the time of a round without a message, and for each byte of one.
        seconds_by_host: the time of each host's step.
    """
    step_seconds = max(seconds_by_host)

    def seconds_in(bits: int) -> float:
        wire_format = format_named(_candidate(bits, settings.outer).compression)
        return latency_seconds + seconds_per_byte * wire_format.num_bytes(num_elements)

    round_seconds = seconds_in(_FIRST_BITS)
    # A transfer that cannot be told from the latency's jitter is no reason for fewer bits.
    is_notable = round_seconds - latency_seconds >= NEGLIGIBLE_SECONDS
    # The delay follows the length of a round, which is at least one step.
    is_worth_it = are_2_bits_worth_it(
        max(round_seconds, step_seconds), max(seconds_in(_FEWER_BITS), step_seconds)
    )
    bits: Literal[2, 4] = _FEWER_BITS if is_notable and is_worth_it else _FIRST_BITS
    return bits, (
        f"streaming chose `--compression {_candidate(bits, settings.outer).compression}`, because a round in "
        f"{_FIRST_BITS} bits waits {duration(round_seconds)} for the link, and the slowest host's step takes "
        f"{duration(step_seconds)}"
    )
