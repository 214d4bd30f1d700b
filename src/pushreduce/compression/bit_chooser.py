"""Chooses the number of bits in which gradients travel, by the times of real steps.

It takes the most bits with which a step is within 5 % of the fastest. A width that has not run yet counts with the
shortest wait that the link allows, so it is tried only if it may win. The search ends at a width that has run, and
begins again if the steps' wait changes, or after a while if more bits may have become affordable.

The ranks exchange their times after each lap of a few steps, so they all change the width in the same step.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from operator import methodcaller
from typing import NamedTuple

import torch

from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.runtime.devices import gpu_memory
from pushreduce.compression.bucket_messages import Wait
from pushreduce.compression.link_probe import MAX_ELEMENTS, Link, gather_async, probe_link
from pushreduce.compression.round_timer import RoundTimer, RoundTimes
from pushreduce.compression.setting import WIDTHS, compression_of_width

_EXACT, _ROUNDED = WIDTHS[:2]
_TOLERANCE = 1.05
_NEGLIGIBLE_SECONDS = 0.02
"""A wait or a transfer that is too short to be worth any rounding, or to be told from noise."""
_NOTABLE_SHARE = 0.1
"""The share of a step by which a wait must change, or that it must have before the exact model is given up."""
_MAX_FIRST_SECONDS = 1.0
"""The longest transfer in the first round, whose computing is not known yet."""
_FAST_SECONDS_PER_ELEMENT = 16e-9
"""A link with this time, which is that of 2 Gbit/s, begins with float32 however large the model is."""
_SLACK_OF_PROBE = 2.0
"""The factor by which the link may be slower than it was measured, because a traffic shaper lets bursts pass."""

EARLY_ROUNDS, EARLY_BITS = 20, 4
"""The first rounds keep at least this many bits, because their errors shape the rest of the training."""
_FEWEST_BITS = {2: 2, 4: 4}
"""The narrowest width that keeps the uncompressed model, for up to so many hosts. More hosts take 8 bits."""
_COPIES_OF_RESIDUALS = 3
"""The float32 copies of the weights that fewer than 16 bits take: the residuals, the messages and the means."""
_COPIES_OF_OPTIMIZER = 2
_RISE_OF_PEAK = 0.25
"""The share by which a later step's peak of memory may exceed the highest so far."""
_HARMLESS_SHARE = 0.2
"""The share of the memory above that peak that residuals may always take, as those of adapters on a full GPU do."""

_ROUNDS_OF_TRIAL = 4
_SECONDS_OF_CLOSE_TRIAL, _MAX_ROUNDS_OF_TRIAL = 3.0, 10
"""The widths from `EARLY_BITS` down differ little, so short steps need more rounds to tell them from noise."""
_MIN_LAP_SECONDS, _LATENCIES_PER_LAP = 1.0, 200
"""A lap at a settled width is so long that the exchange at its end costs next to nothing."""
_MAX_LAP_ROUNDS = 100
_CHANGED_LAPS = 2
_MIN_QUIET_SECONDS, _MIN_QUIET_ROUNDS = 120.0, 200
"""The least training between two searches that no change has caused."""
_MAX_PATIENCE = 16


class Timing(NamedTuple):
    """A typical round at some width, on the rank that waits least."""

    bits: int
    computing_seconds: float
    waiting_seconds: float


class BitChooser:
    """One rank's choice of the width, which is the same on all ranks. `GradientBuckets` reports its rounds to it.

    Args:
        communicator: carries the gradients, so its speed is measured.
        control: carries the ranks' times.
        name: the prefix of the names of its averages.
        has_residuals: whether it may take the memory for residuals, which fewer than 16 bits need.
    """

    def __init__(
        self,
        communicator: Averaging,
        control: Averaging,
        parameters: Sequence[torch.Tensor],
        name: str,
        *,
        has_residuals: bool,
    ) -> None:
        self._communicator = communicator
        self._control = control
        self._parameters = parameters
        self._name = name
        self._has_residuals = has_residuals
        self.timer = RoundTimer(communicator.clock, parameters)
        self.bits = _EXACT
        """The width of the next round."""
        self.fewest_bits_used = _EXACT
        self.settled: Timing | None = None
        """The width at which the latest search has ended."""
        self._link = Link(0.0, 0.0)
        self._has_probed = False
        self._lap: tuple[Handle, int] | None = None
        """The ranks' times of a lap that has yet to be judged, and its number of rounds."""
        self._fewest_bits = _EXACT
        self._has_room = False
        self._waits: dict[int, float] = {}
        """The wait at each width that has run in this search."""
        self._is_searching = self._is_warming_up = True
        self._lap_rounds = 1
        self._num_rounds = self._num_changed_laps = self._quiet_rounds = 0
        self._patience = 1
        """The factor on the time until the next search. It doubles whenever a search confirms the width."""
        self._announced_bits: int | None = None
        self._is_taken_for_exact = True
        """Whether the user has yet to hear of any rounding."""
        self._has_advised = False
        self.may_have_news = True
        """Whether `announcement` or `advice` may have changed since a caller has reset this."""

    @property
    def holds_residuals(self) -> bool:
        """Whether the next round's width keeps a residual for each weight."""
        return self.bits < _ROUNDED

    def begin(self, *, has_all_parameters: bool) -> None:
        """Measures the link, and chooses the first width. Call it again for further parameters. It is collective."""
        num_hosts = self._communicator.hosts.count
        fitting = (bits for hosts, bits in _FEWEST_BITS.items() if num_hosts <= hosts)
        self._fewest_bits = next(fitting, 8) if self._has_residuals else _ROUNDED
        wait = methodcaller("wait")
        self._judge_lap(wait)
        if not self._has_probed:
            self._probe(wait, self._num_elements if has_all_parameters else MAX_ELEMENTS)
        self._has_room = bool(wait(gather_async(self._control, [self._has_own_room()], self._name)).all())
        widths = self._allowed_widths()
        longest = max(_MAX_FIRST_SECONDS, _FAST_SECONDS_PER_ELEMENT * self._num_elements)
        self.bits = next((bits for bits in widths if self._transfer(bits) <= longest), widths[-1])
        self.timer.restart()

    def begin_sending(self) -> None:
        """Notes the start of a bucket, after which `bits` may be different on a rank that has been idle."""
        self._judge_lap(methodcaller("wait"))
        self.timer.begin_sending()

    def end_round(self, wait: Wait, *, is_idle: bool = False) -> None:
        """Counts a round, after which `bits` may be different. It is collective.

        Args:
            is_idle: whether this rank only accompanies the others, as under DDP's `join()`. They may be waiting for it
                in another call, so it takes their times only in its next round.
        """
        self.timer.end_round()
        self._num_rounds += 1
        self.fewest_bits_used = min(self.fewest_bits_used, self.bits)
        self.may_have_news |= self._num_rounds == EARLY_ROUNDS
        ends_early_rounds = self._num_rounds == EARLY_ROUNDS and self.bits == EARLY_BITS
        if ends_early_rounds:
            self._is_searching = True
        if self.timer.num_rounds < self._lap_rounds and not ends_early_rounds:
            return
        num_rounds = self.timer.num_rounds
        own = [*self.timer.take(), self._has_own_room(), is_idle]
        self._lap = gather_async(self._control, own, self._name), num_rounds
        if not is_idle:
            self._judge_lap(wait)

    def _judge_lap(self, wait: Wait) -> None:
        if self._lap is None:
            return
        (handle, num_rounds), self._lap = self._lap, None
        self.may_have_news = True
        *by_rank, have_room, are_idle = wait(handle).T.tolist()
        self._has_room = self.fewest_bits_used < _ROUNDED or all(have_room)
        # The other ranks have also waited for this one.
        times = min(map(RoundTimes, *by_rank, strict=True), key=lambda times: times.waiting)
        if self._is_warming_up:
            self._after_first_round(times)
        elif self._is_searching:
            self._search(times, num_rounds)
        elif self._is_outdated(times, num_rounds) and not any(are_idle):
            self._probe(wait, self._num_elements)
            self._waits = {}
            self._search(times, num_rounds)
        self.timer.restart()

    def announcement(self, reference: str) -> str:
        """Returns what the user gets, once at the first rounding and after each change of the settled width, or "".

        Call it after every round, because any may be the last. An exact search is announced after the early rounds.
        The `reference` says whose model the job aims at, such as "DDP's".
        """
        bits = self.bits
        is_exact = self.fewest_bits_used == bits == _EXACT
        is_first_due = self._announced_bits is None and self._num_rounds >= EARLY_ROUNDS
        has_changed = not self._is_searching and bits != self._announced_bits
        if not (is_first_due or has_changed or (self._is_taken_for_exact and not is_exact)):
            return ""
        self._announced_bits = bits
        self._is_taken_for_exact = is_exact
        if is_exact:
            return f"the gradients are not rounded, so you get the same model as {reference}"
        if bits == _EXACT:
            return f"the gradients are no longer rounded, and you get nearly the same model as {reference}"
        return f"the gradients travel in {bits} bits, so you get nearly the same model as {reference}"

    def advice(self) -> str:
        """Returns, once, what would be faster if the steps mostly wait for the link's transfers, and otherwise ""."""
        if self._has_advised or self.settled is None:
            return ""
        bits, computing, waiting = self.settled
        if min(waiting, self._transfer(bits)) <= max(computing, _NEGLIGIBLE_SECONDS):
            return ""
        self._has_advised = True
        faster = (
            "Try --algorithm forecast, which computes meanwhile, on weights that differ a little between the hosts"
            if waiting < 2 * computing
            else "Try --algorithm streaming, which sends far less, but takes local steps and gives a different model"
        )
        return f"the steps wait for the link {waiting / (computing + waiting):.0%} of the time. {faster}"

    def _after_first_round(self, times: RoundTimes) -> None:
        """Leaves a width at once if the link alone rules it out. The other times of a first round include a warm-up."""
        self._is_warming_up = False
        self._lap_rounds = _ROUNDS_OF_TRIAL
        if self.bits <= EARLY_BITS:
            num_rounds = math.ceil(_SECONDS_OF_CLOSE_TRIAL / max(times.computing + times.waiting, 1e-9))
            self._lap_rounds = min(max(num_rounds, _ROUNDS_OF_TRIAL), _MAX_ROUNDS_OF_TRIAL)
        wait_for_link = min(times.waiting, self._transfer(self.bits))
        if wait_for_link <= max(times.computing / 2, 10 * _NEGLIGIBLE_SECONDS):
            return
        if self.bits < _EXACT:  # Such a wait is no noise, and the model is no longer exact anyway.
            self._lap_rounds = 1
        if wait_for_link > times.computing:
            self._change_to(min(self._best_width(times._replace(overlap=times.computing)), self.bits))

    def _search(self, times: RoundTimes, num_rounds: int) -> None:
        self._is_searching = True
        # The early rounds may end any lap.
        if self.bits not in self._waits or num_rounds >= _ROUNDS_OF_TRIAL:
            self._waits[self.bits] = times.waiting
        # The round has carried all its bytes, so a slower result of the probe was wrong.
        if (transfer := self._transfer(self.bits)) > (at_most := times.overlap + times.waiting):
            self._link = self._link._replace(
                seconds_per_element=self._link.seconds_per_element * at_most / transfer
            )
        best = self._best_width(times)
        self._change_to(best)
        if best not in self._waits:
            return
        is_confirmed = self.settled is not None and self.settled.bits == best
        self._patience = min(2 * self._patience, _MAX_PATIENCE) if is_confirmed else 1
        self.settled = Timing(best, times.computing, self._waits[best])
        self._is_searching = self._is_warming_up = False
        self._num_changed_laps = self._quiet_rounds = 0
        lap_seconds = max(_MIN_LAP_SECONDS, _LATENCIES_PER_LAP * self._link.latency_seconds)
        lap_rounds = math.ceil(lap_seconds / max(times.computing + self._waits[best], 1e-9))
        self._lap_rounds = min(max(lap_rounds, _ROUNDS_OF_TRIAL), _MAX_LAP_ROUNDS)

    def _change_to(self, bits: int) -> None:
        if bits != self.bits:
            self.bits = bits
            self._is_warming_up = True
            self._lap_rounds = 1

    def _is_outdated(self, times: RoundTimes, num_rounds: int) -> bool:
        """Counts a lap at the settled width, and returns whether the search should begin again."""
        assert self.settled is not None
        _, computing, waiting = self.settled
        notable = max(_NOTABLE_SHARE * (computing + waiting), _NEGLIGIBLE_SECONDS)
        self._num_changed_laps = self._num_changed_laps + 1 if abs(times.waiting - waiting) > notable else 0
        self._quiet_rounds += num_rounds
        # While the steps hide their transfers, a faster link changes no wait.
        may_improve = self.bits < _EXACT or times.waiting > notable
        quiet_rounds = max(_MIN_QUIET_ROUNDS, _MIN_QUIET_SECONDS / max(computing + waiting, 1e-9))
        is_due = may_improve and self._quiet_rounds >= self._patience * quiet_rounds
        return is_due or self._num_changed_laps >= self._patience * _CHANGED_LAPS

    def _best_width(self, times: RoundTimes) -> int:
        waits = {bits: self._expected_wait(bits, times) for bits in self._allowed_widths()}
        accepted = max(
            _TOLERANCE * (times.computing + min(waits.values())) - times.computing, _NEGLIGIBLE_SECONDS
        )
        # Fewer bits never remove the whole wait, and even a trial of them would end the exact model.
        is_fast = waits[_EXACT] <= _NOTABLE_SHARE * times.computing and self.fewest_bits_used == _EXACT
        if is_fast or self._transfer(_EXACT) <= _NEGLIGIBLE_SECONDS:
            return _EXACT
        return max(bits for bits, wait in waits.items() if wait <= accepted)

    def _expected_wait(self, bits: int, times: RoundTimes) -> float:
        """Returns the measured wait at a width, or else the shortest that it can have."""
        if bits in self._waits:
            return self._waits[bits]
        bounds = [min(self._link.latency_seconds, times.waiting), self._transfer(bits) - times.overlap]
        wider = {width: wait for width, wait in sorted(self._waits.items()) if width > bits}
        for width, wait in wider.items():
            bounds.append(wait - _SLACK_OF_PROBE * (self._transfer(width) - self._transfer(bits)))
        # If fewer bits have been slower already, encoding is the limit, and still fewer would not help.
        if wider and (nearest := next(iter(wider.values()))) > min(wider.values()):
            bounds.append(nearest)
        return max(bounds)

    def _allowed_widths(self) -> list[int]:
        fewest = self._fewest_bits if self._has_room else _ROUNDED
        if self._num_rounds < EARLY_ROUNDS:
            fewest = max(fewest, EARLY_BITS)
        return [bits for bits in WIDTHS if bits >= fewest]

    @property
    def _num_elements(self) -> int:
        return sum(parameter.numel() for parameter in self._parameters)

    def _transfer(self, bits: int) -> float:
        """Returns the seconds for which a round's messages occupy the link."""
        share = compression_of_width(bits).bits_per_value / _EXACT
        return share * self._num_elements * self._link.seconds_per_element

    def _probe(self, wait: Wait, num_elements: int) -> None:
        self._has_probed = True
        device = self._parameters[0].device
        self._link = probe_link(self._communicator, self._control, num_elements, device, self._name, wait)

    def _has_own_room(self) -> bool:
        """Returns whether this rank's device has the memory for residuals, beside the steps' peak."""
        device = self._parameters[0].device
        if device.type != "cuda":
            return True
        copy_bytes = 4 * self._num_elements
        peak = gpu_memory.peak_bytes(device)
        if self._num_rounds == 1:
            gpu_memory.forget_trials(device)
        if self._num_rounds < 2:  # The peak includes the optimizer's state only from the second round on.
            peak += _COPIES_OF_OPTIMIZER * copy_bytes
        free = gpu_memory.free_bytes(device) + torch.cuda.memory_allocated(device) - peak
        room = max(free - _RISE_OF_PEAK * peak, _HARMLESS_SHARE * free)
        return bool(room >= _COPIES_OF_RESIDUALS * copy_bytes)
