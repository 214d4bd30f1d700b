"""The choice for a job that has the batches of one machine. In the order of preference, the options are:

1. The ranks divide each batch, and average the gradients with as many bits as the link allows.
2. They divide each batch, and take local steps.
3. Each takes whole batches at its own pace, because the parts would be too small to keep it busy.
4. The fastest host computes everything, because the others cannot shorten the job.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from copy import copy
from typing import NamedTuple

from torch import nn

from pushreduce.algorithms.allreduce.bucket_layout import MIN_BUCKETS
from pushreduce.algorithms.auto.candidates import (
    ALL_REDUCE,
    Candidate,
    all_streaming,
    only_worker,
    relative_steps,
)
from pushreduce.algorithms.auto.choice import NEGLIGIBLE_SECONDS, OVERLAPPED_SHARE, Choice, Chooser, duration
from pushreduce.algorithms.auto.measurement import Link
from pushreduce.algorithms.base.shares import Speed, divide, seconds_of_step

_FORMATS = {32: "none", 16: "bfloat16", 8: "8bit", 4: "4bit:hadamard"}
_TOLERANCE = 1.03
"""An option that is closer to one machine's result is preferred while it takes at most this many times as long."""
_MARGIN_OF_LOCAL_STEPS = 1.1
"""They need about as many steps as one machine, so their whole price would rule them out too often."""
_MIN_OWN_STEPS = 200
"""Whole batches give the weights fewer updates, which a shorter run cannot make up for."""
_MIN_USEFUL_SHARE = 0.8
"""Parts are too small if the ranks compute less than this share of the samples that they would in whole batches."""
_MIN_SHARE_OF_ROWS = 0.01
_IDLE_SECONDS = 0.5
_MARGIN, _MAX_ARITHMETIC_SHARE = 1.25, 0.01
"""An only worker's messages get this multiple of their time to arrive, and may cost it this share of its own."""


class Job(NamedTuple):
    """What is known about the job. A script tells it only after the first choice."""

    batch_size: int = 1024
    num_steps: float = math.inf
    least_rows: int = 0
    """The rows of each batch that every rank must compute."""
    may_take_own_pace: bool = False
    sending_rows: int = 0
    """The most rows of a step's last pass, if the gradients leave during it. That hides some of their transfer."""
    timed_rows: int | None = None
    """The step times that the chooser gets are for this many rows. By default, they are for a whole batch."""
    whole_seconds: Sequence[float] = ()
    """Each rank's time for a whole batch, if that has been measured too."""


class _Option(NamedTuple):
    candidate: Candidate
    seconds: float
    """The time for the samples of one batch, with everything that the candidate adds."""
    result: str
    price: float = 1.0
    """See `relative_steps`."""
    margin: float = 1 / _TOLERANCE
    """The fastest host alone is preferred if it takes less than this multiple of the time."""


class GlobalBatchChooser(Chooser):
    job, _can_all_reduce = Job(), False  # The base class only proposes the local steps.

    @classmethod
    def with_measurements_of(cls, other: Chooser) -> GlobalBatchChooser:
        """Returns a chooser for the same model and link, without measuring them again."""
        chooser = cls.__new__(cls)
        vars(chooser).update(vars(other))
        return chooser

    def choose(
        self,
        step_seconds: float,
        parameters: Sequence[nn.Parameter] | None = None,
        num_passes: int = 1,
        *,
        seconds_by_rank: Sequence[float] = (),
    ) -> Choice:
        if (link := self._link) is None:
            return super().choose(step_seconds)
        job, speeds = self.job, self._fit(seconds_by_rank)
        num_elements = sum(each.numel() for each in parameters or self._parameters)
        divided = seconds_of_step(counts := divide(job.batch_size, speeds, 1, job.least_rows), speeds)
        last_pass = divided * min(job.sending_rows / max(counts), 1.0)
        bits, wait = self._choose_bits(link, num_elements, divided, OVERLAPPED_SHARE * last_pass)
        result = "it takes the steps of one machine" + ", with rounded gradients" * (bits < 32)
        options = [_Option(_with_gradients_in(bits), divided + wait, result)]
        # Local steps change the result, so they must not rest on a guess, unless only float32 could replace them.
        if wait > NEGLIGIBLE_SECONDS and not self._unknown_optimizers and (self.is_timed or self._offloads):
            local = super().choose(divided, parameters)
            seconds = divided + local.lost_seconds + self._last_drain(link, num_elements, local.candidate)
            result = "it takes local steps, whose loss may differ from one machine's"
            options.append(
                _Option(
                    local.candidate,
                    seconds,
                    result,
                    relative_steps(local.candidate, self._num_workers),
                    _MARGIN_OF_LOCAL_STEPS,
                )
            )
        is_compared = self.is_timed and self._ranks_on_host[0] < len(speeds) and min(seconds_by_rank) > 0
        if is_compared and job.may_take_own_pace:
            options += self._at_own_pace(
                [each.seconds_for(job.batch_size) for each in speeds], divided, parameters
            )
        best = together = min(options, key=lambda each: each.seconds * each.price)
        expectation = warning = ""
        if is_compared:
            alone, fastest = min((self._seconds_alone(rank, each), rank) for rank, each in enumerate(speeds))
            for each in self._on_one_host(link, num_elements, alone, fastest):
                best = each if each.seconds < best.margin * best.seconds else best
            expectation, warning = self._compare(alone, divided, together.seconds, best.seconds)
            # The steps of about one block are lost, because the other hosts see them late.
            if expectation and best.seconds * (1 + (best.candidate.period - 1) / job.num_steps) >= alone:
                warning = (
                    f"warning: the hosts average only every {best.candidate.period} of the job's {job.num_steps:.0f} "
                    "steps, so the fastest alone probably reaches the same loss sooner: train on that host, or use a "
                    "faster link"
                )
        reason = (
            f"auto chose `{best.candidate.options}`, because a divided batch takes {duration(divided)} and averaging "
            f"its gradients in {bits} bits {duration(wait)}, so {best.result}{expectation}"
        )
        scale = job.batch_size / (job.timed_rows or job.batch_size)
        return Choice(
            best.candidate, reason, 0.0, warning, link, None, [scale * each for each in seconds_by_rank]
        )

    def with_warning(self, choice: Choice, seconds_by_rank: Sequence[float]) -> Choice:
        """The comparison with the fastest host is part of the choice."""
        return choice

    def _are_alike(self, choices: list[Choice]) -> bool:
        """Another number of bits changes the time of a step by little."""
        return {each.candidate.algorithm for each in choices} == {ALL_REDUCE.algorithm}

    def _fit(self, seconds_by_rank: Sequence[float]) -> tuple[Speed, ...]:
        """Without a second measurement, a step's time is taken to be in proportion to its rows."""
        size, rows = self.job.batch_size, self.job.timed_rows or self.job.batch_size
        if not self.job.whole_seconds or rows >= size:
            return tuple(Speed(each / rows) for each in seconds_by_rank)
        speeds = []
        for seconds, whole in zip(seconds_by_rank, self.job.whole_seconds, strict=True):
            per_row = min(
                max((whole - seconds) / (size - rows), _MIN_SHARE_OF_ROWS * seconds / size), seconds / rows
            )
            speeds.append(Speed(per_row, seconds - rows * per_row))
        return tuple(speeds)

    def _choose_bits(
        self, link: Link, num_elements: int, step_seconds: float, hidden_seconds: float
    ) -> tuple[int, float]:
        """Returns the bits of a gradient and the wait for it. Only float32 and 4 bits have been timed."""
        exact, narrow = (link.seconds_per_element[each] for each in ("none", all_streaming()[0].compression))
        # Encoding takes about as long for any number of bits, and the rest of the time follows the bytes.
        coding = max(narrow - exact * 4 / 32, 0.0)
        waits = {}
        for bits in [32] if self._offloads else _FORMATS:  # Such a GPU has no room for the residuals.
            transfer = num_elements * exact * bits / 32
            # The last bucket is ready only at the end of the backward pass.
            waits[bits] = link.latency_seconds + max(transfer - hidden_seconds, transfer / MIN_BUCKETS)
            waits[bits] += num_elements * coding * (bits < 32)
            if not self.job.sending_rows and step_seconds > _IDLE_SECONDS:
                waits[bits] += link.restart_seconds(num_elements * bits / 8)
        longest = max(_TOLERANCE * (step_seconds + min(waits.values())) - step_seconds, NEGLIGIBLE_SECONDS)
        return max(each for each in waits.items() if each[1] <= longest)

    def _last_drain(self, link: Link, num_elements: int, candidate: Candidate) -> float:
        """Returns its time for each step of the job."""
        count = candidate.num_fragments
        return count * link.average_seconds(num_elements / count, candidate.compression) / self.job.num_steps

    def _at_own_pace(
        self, seconds: list[float], divided: float, parameters: Sequence[nn.Parameter] | None
    ) -> list[_Option]:
        total = sum(min(seconds) / each for each in seconds)
        are_busy = min(seconds) / total >= _MIN_USEFUL_SHARE * divided
        if are_busy or self.job.num_steps / total < _MIN_OWN_STEPS or self._unknown_optimizers:
            return []
        (chooser := copy(self))._pace = "own"
        choice = Chooser.choose(chooser, max(seconds), parameters, seconds_by_rank=seconds)
        candidate = choice.candidate
        # A batch that is k times as large is assumed to save the square root of k in steps.
        price = relative_steps(candidate, self._num_workers) * math.sqrt(total)
        result = (
            f"each rank takes whole batches, of which the fastest needs only {duration(min(seconds))}. The weights "
            "then get fewer updates than on one machine"
        )
        return [
            _Option(
                candidate,
                min(seconds) * (1 + choice.lost_seconds / max(seconds)) / total,
                result,
                price,
                price,
            )
        ]

    def _seconds_alone(self, rank: int, speed: Speed) -> float:
        return speed.seconds_for(math.ceil(self.job.batch_size / self._ranks_on_host[rank]))

    def _on_one_host(self, link: Link, num_elements: int, step_seconds: float, rank: int) -> list[_Option]:
        is_worker = self._hosts is not None or self._ranks_on_host[rank] == 1
        if self.job.least_rows or self._unknown_optimizers or not is_worker:
            return []
        shortest, arithmetic = only_worker(0, 1, offload=False), self._seconds_per_element * num_elements
        transfer = link.average_seconds(num_elements / shortest.num_fragments, shortest.compression)
        seconds = max(_MARGIN * transfer, arithmetic / shortest.num_fragments / _MAX_ARITHMETIC_SHARE)
        worker = self._hosts.host_of_rank[rank] if self._hosts else rank
        staleness = max(math.ceil(seconds / step_seconds), 1)
        candidate = self._for_this_job(only_worker(worker, staleness, offload=self._offloads))
        lost = arithmetic / candidate.period + self._last_drain(link, num_elements, candidate)
        lost += self._host_seconds_per_element * num_elements
        return [
            _Option(candidate, step_seconds + lost, f"the host of rank {rank} computes every batch alone")
        ]

    def _compare(self, alone: float, divided: float, together: float, chosen: float) -> tuple[str, str]:
        """Returns what is expected over the fastest host alone, or else a warning. The arguments are step times."""
        percent = math.floor(100 * alone / chosen)
        if chosen < alone:
            condition = ", if a step's time is in proportion to its samples" * (not self.job.whole_seconds)
            speed_up = f"{percent / 100:.2f} times as fast as the fastest host alone"
            return f". It expects to get through the samples {speed_up}{condition}", ""
        remedy = (
            f"communication would have to take less than {duration(max(alone - divided, 0.0))} per step instead of "
            f"{duration(together - divided)}: use a faster link or larger batches"
        )
        if _TOLERANCE * divided >= alone:
            remedy = f"a batch would have to be larger, because dividing one of {self.job.batch_size} saves no time"
        return "", (
            f"warning: this job is predicted to reach only {percent} % of the throughput of its fastest host alone, "
            f"so train on that host. For the others to be useful, {remedy}"
        )


def _with_gradients_in(bits: int) -> Candidate:
    return ALL_REDUCE if bits == 32 else ALL_REDUCE.with_settings(compression=_FORMATS[bits])
