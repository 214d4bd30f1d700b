"""The choice for a job whose ranks divide each batch by their speeds.

Averaging the gradients in every step keeps the result of one machine, so that comes first, with as many bits as the
link allows. Local steps follow only if the link cannot carry 4 bits per weight and step.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from operator import truediv

import torch
from torch import nn

from pushreduce.algorithms.auto.candidates import ALL_REDUCE, Candidate, all_streaming, relative_steps
from pushreduce.algorithms.auto.choice import NEGLIGIBLE_SECONDS, Choice, Chooser, duration
from pushreduce.algorithms.auto.measurement import Link
from pushreduce.algorithms.base.shares import Speed, divide, seconds_of_step
from pushreduce.communication.interface.communicator import Communicator

_FORMATS = {32: "none", 16: "bfloat16", 8: "8bit", 4: "4bit:hadamard"}
_PRICE_OF_MORE_BITS = 1.03
"""A wider format is preferred while its step takes at most this many times as long as that of the narrowest."""


class GlobalBatchChooser(Chooser):
    """The step times that it is given are those in which each rank would compute a whole batch alone."""

    def __init__(
        self, communicator: Communicator, model: nn.Module, optimizer: torch.optim.Optimizer, batch_size: int
    ) -> None:
        super().__init__(communicator, model, optimizer)
        self._batch_size = batch_size

    def choose(
        self,
        step_seconds: float,
        parameters: Sequence[nn.Parameter] | None = None,
        num_passes: int = 1,
        *,
        seconds_by_rank: Sequence[float] = (),
    ) -> Choice:
        step_seconds = self._divided_seconds(seconds_by_rank)
        local = super().choose(step_seconds, parameters, num_passes)
        if self._link is None:
            return local
        num_elements = sum(each.numel() for each in parameters or self._parameters)
        waits = {bits: self._gradient_seconds(self._link, num_elements, bits) for bits in _FORMATS}
        if self._offloads:  # A GPU has no room for the residuals.
            waits = {32: waits[32]}
        longest = max(
            _PRICE_OF_MORE_BITS * (step_seconds + min(waits.values())), step_seconds + NEGLIGIBLE_SECONDS
        )
        bits = max(bits for bits, each in waits.items() if step_seconds + each <= longest)
        # Local steps change the result, so they must not rest on a guess, unless only float32 could replace them.
        price = (
            relative_steps(local.candidate, self._num_workers)
            if self.is_timed or self._offloads
            else math.inf
        )
        if (
            local.candidate is not ALL_REDUCE
            and price * (step_seconds + local.lost_seconds) < step_seconds + waits[bits]
        ):
            candidate, lost = local.candidate, local.lost_seconds
            result = "so it takes local steps, whose loss may differ from one machine's"
        else:
            candidate, lost = _with_gradients_in(bits), waits[bits]
            result = "so it takes the steps of one machine" + ", with rounded gradients" * (bits < 32)
        reason = (
            f"auto chose `{candidate.options}`, because a divided batch takes {duration(step_seconds)} and averaging "
            f"its gradients in {bits} bits {duration(waits[bits])}, {result}"
        )
        return Choice(candidate, reason, lost, link=self._link, seconds_by_rank=seconds_by_rank)

    def _are_alike(self, choices: list[Choice]) -> bool:
        """Another number of bits changes the time of a step by little."""
        return {each.candidate.algorithm for each in choices} == {ALL_REDUCE.algorithm}

    def _divided_seconds(self, seconds_by_rank: Sequence[float]) -> float:
        speeds = tuple(Speed(each / self._batch_size) for each in seconds_by_rank)
        return seconds_of_step(divide(self._batch_size, speeds), speeds)

    def _gradient_seconds(self, link: Link, num_elements: int, bits: int) -> float:
        """Only float32 and 4 bits have been timed, and the second perhaps among fewer ranks."""
        exact = link.seconds_per_element["none"]
        narrow = link.seconds_per_element[all_streaming(whitens=self._whitens)[0].compression]
        # Encoding takes about as long for any number of bits, and the rest of the time follows the bytes.
        coding = max(narrow - exact * 4 / 32, 0.0) if bits < 32 else 0.0
        return link.latency_seconds + num_elements * (exact * bits / 32 + coding)

    def with_warning(self, choice: Choice, seconds_by_rank: Sequence[float]) -> Choice:
        """Adds the predicted speed-up over the fastest host alone, or a warning if there is none."""
        if self._ranks_on_host[0] == self._communicator.size or min(seconds_by_rank) <= 0:
            return choice
        alone = 1 / max(map(truediv, self._ranks_on_host, seconds_by_rank))
        divided = self._divided_seconds(seconds_by_rank)
        speed_up = alone / (divided + choice.lost_seconds)
        if speed_up > 1:
            return replace(
                choice,
                reason=f"{choice.reason}. It expects its steps to be {math.floor(100 * speed_up) / 100:.2f} times as "
                "fast as those of the fastest host alone",
            )
        remedy = "they would need a faster link, or larger batches"
        if _PRICE_OF_MORE_BITS * divided >= alone:
            remedy = f"a batch would need more than its {self._batch_size} parts"
        return replace(
            choice,
            warning=f"warning: this job is predicted to reach only {math.floor(100 * speed_up)} % of the throughput of "
            f"its fastest host alone, so train on that host. For the others to be useful, {remedy}",
        )


def _with_gradients_in(bits: int) -> Candidate:
    return ALL_REDUCE if bits == 32 else ALL_REDUCE.with_settings(compression=_FORMATS[bits])
