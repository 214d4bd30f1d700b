"""Local SGD and its extensions: every worker takes H local steps, and then all continue from the mean of their weights.

    for block r = 0, 1, ...:
        H times:  x_i <- x_i - gamma g_i(x_i)           (1)
        z <- mean_i(x_i)                                (2)  a blocking all-reduce
        x_i <- z                                        (3)

Local SGD (Stich 2019) is (1) to (3). SlowMo (Wang et al. 2020) and DiLoCo (Douillard et al. 2023) treat the block's
progress as the gradient of an outer optimizer. With y the weights that all workers share at the start of the block:

        d <- y - z                                      (4)  DiLoCo's outer gradient (SlowMo's is d / gamma)
        u <- beta u + d                                 (5)
        y <- y - alpha u, or y - alpha (d + beta u)     (6)  SlowMo (times gamma), or DiLoCo (Nesterov momentum)
        x_i <- y                                        (3')

IsoLoCo is DiLoCo with the singular values of each hidden matrix of d made equal (`isotropic.py`). Our whitened
variant treats all matrices, and keeps their norms (`whitening.py`). SparseLoCo (Sarfi et al. 2025) has no u. A worker
accumulates its own progress in its residual e_i, and sends only the largest entries:

        e_i <- beta e_i + x_i - y,  m_i <- topk(e_i),  e_i <- e_i - m_i       (7)
        y <- y + alpha sum_i m_i / (the number of workers that sent the entry)    (8)

With staleness D, the all-reduce is in flight during D further local steps, whose progress is kept:
x_i <- y + (x_i - s_i), where s_i is the snapshot that was sent. D = H gives CO2 (Sun et al. 2024). Fragments of the
model can be averaged in turn within a block (Streaming DiLoCo, Douillard et al. 2025). Post-local SGD (Lin et al. 2020)
starts with warm-up steps that average the gradients. With `pace="own"`, fast workers take more steps (`own_pace.py`).

The base class provides the messages and drains them in `finish()`. Every `finish()` ends the current block, so its
outer step may cover fewer than H local steps.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import torch
from torch import nn
from typing_extensions import Unpack

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.batch_queue import Claimant
from pushreduce.algorithms.base.differing import checksums_of
from pushreduce.algorithms.base.waiting import Wait, Waits, until
from pushreduce.algorithms.components.averaged_gradients import AveragedGradients
from pushreduce.algorithms.components.control_counters import ControlCounters
from pushreduce.algorithms.families.fragments import Fragment
from pushreduce.algorithms.families.weight_averaging import WeightAveraging
from pushreduce.algorithms.localsgd.group_rates import GroupRates
from pushreduce.algorithms.localsgd.outer_step import EQUALISED, OuterStep, equalised_in
from pushreduce.algorithms.localsgd.own_pace import OwnPace
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.communication.interface.communicator import Communicator, Handle
from pushreduce.communication.interface.flat import in_cpu_pieces

_NUM_COMPARED = 509
_PIECE_ELEMENTS = 1 << 22
_MAX_REPLICA_DISTANCE = 2.0**-10
"""The relative distance from which the workers' copies of y are made equal again. Rounding to bfloat16 does more."""


class LocalSGD(WeightAveraging):
    """One worker of Local SGD or one of its extensions.

    The `settings` give the block length, the outer optimizer, the staleness, the fragments and the warm-up steps. The
    default is plain Local SGD. See `Algorithm` for the other arguments.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: LocalSGDSettings | None = None,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        self.settings = settings = settings or LocalSGDSettings()
        super().__init__(
            model,
            optimizer,
            communicator,
            num_fragments=settings.num_fragments,
            rounds_per_step=settings.num_fragments / settings.local_steps,
            keeps_sent=settings.delay_steps > 0,
            compression=settings.chosen_compression,
            seed=seed,
            alone_is_mean=settings.outer == "none",
            keeps_residual=settings.keeps_residual,
            counts_senders=settings.outer == "sparseloco",
            max_in_flight=settings.max_in_flight,
            streams=settings.is_lean,
            offload=settings.offload,
            **shared,
        )
        self._gradients = AveragedGradients(self, self._name("averaged.gradients"))
        self._num_averaged_steps = 0
        self._num_local_steps = 0  # Counted from the last finish(), after which `_first_round` was next.
        self._first_round = 0
        self._outer_weights = self._outer_momentum = torch.empty(0, device="cpu")  # y and u
        if settings.outer != "none":
            # Compressed messages hold the difference from y, so that even the first need not be sent in full.
            self._outer_weights = self._common if self._is_compressed else self._new_state()
        if settings.outer not in ("none", "sparseloco"):
            is_narrow = self._streams and self.parameters.payload_dtype == torch.float32
            self._outer_momentum = self._new_state(torch.bfloat16 if is_narrow else None).zero_()
        if (
            self._keeps_residual
            and not self._streams
            and settings.num_fragments > len(self.parameters.parameters)
        ):
            raise ValueError(
                f"--outer {settings.outer} keeps a residual per parameter, so it needs whole ones in each fragment: "
                f"give at most --num-fragments {len(self.parameters.parameters)}"
            )
        # A mean of more than two equal weights is rounded, but a mean of zeros is not.
        self._sends_changes = settings.outer != "none" and not self._is_compressed and communicator.size > 2
        equalised, device = equalised_in(model, self.parameters, settings.outer), self.parameters.device
        self._outer_steps = {
            each: OuterStep(settings, self._layout_of(each), equalised, device) for each in self._fragments
        }
        if settings.outer == "isoloco" and not any(each.matrices for each in self._outer_steps.values()):
            raise ValueError(
                "--outer isoloco changes the matrices of hidden linear layers, but no fragment holds a whole one: use "
                "--outer nesterov, or lower --num-fragments if the model has such layers"
            )
        # Whether a local step has followed each fragment's last message.
        self._has_progress = dict.fromkeys(self._fragments, False)
        self._sent_weights: dict[
            Fragment, float
        ] = {}  # The factor on the change in each fragment's last message.
        self._mean_rates: list[float] = []  # The latest means over the ranks that are still training.
        self._group_rates: dict[Fragment, GroupRates] = {}
        for fragment, step in self._outer_steps.items():
            if settings.outer == "slowmo" and len(optimizer.param_groups) > 1:
                parameters = [self.parameters.parameters[index] for index in step.sizes]
                self._group_rates[fragment] = GroupRates(optimizer, parameters)
            if fragment.compressed is not None:
                fragment.compressed.leaves_out_decay = settings.outer in EQUALISED
                fragment.compressed.updates_common = settings.outer == "none"
        self._pace: OwnPace | None = None
        self._is_assisting = False
        if settings.pace == "own":
            self._take_own_pace()
        self._begin_blocks(0)

    def _describe(self, fragment: Fragment) -> dict[str, Any]:
        step = self._outer_steps[fragment]
        places = [[each.offset, *each.shape] for each in step.matrices]
        sizes = {} if self.settings.outer == "none" else {"sizes": list(step.sizes.values())}
        weight = {} if self._weight == 1.0 else {"weight": self._weight}
        return super()._describe(fragment) | sizes | weight | ({"isotropic": places} if places else {})

    def _step(self, num_samples: int) -> None:
        if self._num_averaged_steps < self.settings.averaged_steps:
            self.progress.own_samples += num_samples
            self._run(self._averaged_step(num_samples))
        else:
            self._local_update()  # (1)
            self._count_step(num_samples)
            self._has_progress = dict.fromkeys(self._fragments, True)
            if self._pace is not None:
                self._pace.count_step()
            self._after_local_step(may_run_ahead=True)

    def _skip_step(self) -> None:
        if self._num_averaged_steps < self.settings.averaged_steps:
            self._run(self._averaged_step(0))
        else:
            super()._skip_step()

    def _after_local_step(self, *, may_run_ahead: bool = False) -> None:
        self._num_local_steps += 1
        while True:
            if (
                self._in_flight
                and self._num_local_steps >= self._start_of_round(0) + self.settings.delay_steps
            ):
                if may_run_ahead and self._runs_ahead():
                    self._num_local_steps -= 1  # The schedule stands still until the mean arrives.
                    return
                self._synchronise()
            elif self._num_local_steps >= self._start_of_round(len(self._in_flight)):
                self._send()
            else:
                return

    def _start_of_round(self, ahead: int) -> int:
        """Returns the local step after which a round starts. `ahead` counts from the first round not yet applied."""
        block, turn = divmod(self._round + ahead - self._first_round, len(self._fragments))
        local_steps = self.settings.local_steps
        return block * local_steps + -(-(turn + 1) * local_steps // len(self._fragments))

    def _take_snapshot(self, fragment: Fragment) -> None:
        outer_weights = self._outer_weights[fragment.first :][: fragment.num_elements]
        if self._is_assisting:
            fragment.sent.copy_(outer_weights)
            self._sent_weights[fragment] = 1.0
        else:
            super()._take_snapshot(fragment)
        if self._sends_changes:
            fragment.sent.sub_(outer_weights)
        if self._is_assisting:
            if fragment.compressed is not None:
                fragment.compressed.abstains, fragment.compressed.unchanged = True, []
            return
        if self._keeps_residual and fragment.compressed is not None:
            # Without this, the rounds of `finish()` would use up the residual.
            fragment.compressed.abstains = not self._has_progress[fragment]
            if self.settings.outer == "sparseloco" and self._has_progress[fragment]:
                fragment.compressed.compressor.feedback.decay(self.settings.outer_momentum)  # (7)
            indices = self._outer_steps[fragment].sizes if self._has_progress[fragment] else ()
            fragment.compressed.unchanged = self._unchanged_in(fragment, indices)
        self._has_progress[fragment] = False
        self._sent_weights[fragment] = self._weight
        if self._pace is not None:
            self._sent_weights[fragment] *= self._pace.relative_steps(self._fragments.index(fragment))
        self._scale_change(fragment, self._sent_weights[fragment])

    @property
    def _weight(self) -> float:
        """The factor on this worker's change. The settings of earlier releases take a plain mean."""
        return self.relative_batch_size if self._streams else 1.0

    def _scale_change(self, fragment: Fragment, factor: float) -> None:
        """Multiplies the snapshot's distance from y by `factor`."""
        if factor != 1.0 and self._sends_changes:
            fragment.sent.mul_(factor)
        elif factor != 1.0:
            fragment.sent.lerp_(self._outer_weights[fragment.first :][: fragment.num_elements], 1.0 - factor)

    def _send_beside(self, fragment: Fragment, name: str, *, finishing: bool) -> list[Handle]:
        if self._pace is not None:
            number, holds_steps = self._fragments.index(fragment), not self._is_assisting
            claims = holds_steps and not finishing
            return [
                self._pace.send(number, f"{name}.pace", self._weight, holds_steps=holds_steps, claims=claims)
            ]
        rates = self._group_rates.get(fragment)
        return [rates.send(self.communicator, f"{name}.rates", is_training=not finishing)] if rates else []

    # -- applying a mean -------------------------------------------------------------------------------------------

    def _apply_mean(self, fragment: Fragment) -> None:
        first, mean = fragment.first, fragment.mean
        if self._pace is not None:
            self._pace.receive()
        if self._keeps_sent:
            self._scale_change(fragment, 1.0 / self._sent_weights.get(fragment, 1.0))
        if self._sends_changes:
            for each in (mean, fragment.sent) if self._keeps_sent else (mean,):
                each.add_(self._outer_weights[first:][: len(mean)])
        if fragment in self._group_rates:
            self._mean_rates = self._group_rates[fragment].receive() or self._mean_rates
        if self._have_moved(fragment):  # Otherwise momentum alone would move the mean at every finish().
            if self._keeps_sent:
                distances = torch.stack([torch.dist(z, s) for z, s in in_cpu_pieces(mean, fragment.sent)])
            else:
                distances = self.parameters.partial_distances(mean, first)
            self._late_reads.add(distances, self._report_drift)
            if self.settings.outer != "none":
                self._outer_step(fragment)
        elif self.settings.outer != "none" and self._is_compressed and not self._keeps_residual:
            # All workers are at y, so only residuals have arrived.
            self._outer_step(fragment, is_late_part=True)
        if self.settings.outer != "none":
            mean = self._outer_weights[first : first + fragment.num_elements]  # y
        if self._is_assisting:
            change = torch.sub(mean, fragment.sent, out=fragment.sent)
            self._deferred.add(change, first, self.parameters.num_elements)
        elif self._keeps_sent:
            # (3), with staleness
            self.parameters.add_(torch.sub(mean, fragment.sent, out=fragment.sent), first)
        else:
            self.parameters.copy_from(mean, first)  # (3)

    def _report_drift(self, distances: list[float]) -> None:
        self.stats.gauges["drift"] = math.hypot(*distances)

    def _outer_step(self, fragment: Fragment, *, is_late_part: bool = False) -> None:
        """Runs the outer optimizer (equations 4 to 6, or 8). See `OuterStep.apply` for `is_late_part`."""
        settings, step = self.settings, self._outer_steps[fragment]
        own = slice(fragment.first, fragment.first + fragment.num_elements)
        weights, momentum = self._outer_weights[own], self._outer_momentum[own]
        gamma = self._mean_learning_rate if settings.outer == "slowmo" else 1.0
        if fragment in self._group_rates:
            gamma = self._group_rates[fragment].rescale(step.by_parameter(momentum), self._mean_rates)
        if (
            gamma == 0.0
        ):  # The schedule has ended, or no rate is known yet. The block's progress still counts.
            weights.lerp_(fragment.mean, settings.outer_lr)
            return
        gradient = torch.sub(weights, fragment.mean, out=fragment.mean)  # (4)
        if gamma != 1.0:
            gradient.div_(gamma)
        if settings.outer == "sparseloco":
            weights.sub_(gradient, alpha=settings.outer_lr)  # (8)
            return
        step.equalise(gradient, momentum)
        if fragment.compressed is not None and fragment.compressed.leaves_out_decay:
            fragment.compressed.add_decay(gradient, weights, sign=-1)
        if self._pace is not None and self._pace.gain != 1.0:
            gradient.mul_(self._pace.gain)
        step.apply(weights, momentum, gradient, gamma=gamma, is_late_part=is_late_part)

    def _have_moved(self, fragment: Fragment) -> bool:
        """Returns whether any rank has taken a step since this fragment was last averaged."""
        if self._pace is not None:
            return self._pace.gain > 0.0
        before = self._samples_before[fragment.first]
        self._samples_before[fragment.first] = self.progress.agreed_samples
        return self.progress.agreed_samples > before

    def _begin_blocks(self, agreed_samples: int) -> None:
        """Starts the first block at the current weights, which must be equal on all ranks."""
        # The agreed samples when each fragment was last averaged, keyed by the fragment's first element.
        self._samples_before = {fragment.first: agreed_samples for fragment in self._fragments}
        if self.settings.outer != "none":
            self.parameters.copy_to(self._outer_weights)
        self._reset_common()

    # -- steps with averaged gradients -----------------------------------------------------------------------------

    def _averaged_step(self, num_samples: int, *, finishing: bool = False) -> Waits[bool]:
        """Takes a warm-up step of SGD-AR, with no gradient for 0 samples. Returns whether all ranks were finishing."""
        own = ControlCounters(self.progress.own_samples, int(finishing), int(self._stop_wanted))
        own.learning_rate = 0.0 if finishing else self._compared_learning_rate
        with self._timed("communication_seconds"):
            # A single rank's gradient is already the exact mean.
            gradients = self._gradients.start(num_samples) if self.communicator.size > 1 else None
            payload = torch.empty(ControlCounters.LENGTH, dtype=torch.float64, device="cpu")
            own.write_to(payload)
            counters = self.communicator.average_async(payload, self._name("averaged.tally"))
        with self._timed("blocked_seconds"):
            yield Wait(lambda: counters.done() and (gradients is None or gradients.done()))
        with self._timed("communication_seconds"):
            if gradients is not None:
                self._gradients.apply(num_samples, gradients)
            totals = ControlCounters.sum_from(counters.wait(), self.communicator.size)
        rounds_to_come = self.settings.averaged_steps - self._num_averaged_steps
        self._apply_counters(totals, own.samples, own.learning_rate, -rounds_to_come)
        if totals.samples > 0:
            self._local_update()
            step = self._num_steps if num_samples > 0 else None
            self._record("average", step=step, num_samples=num_samples, learning_rate=self._learning_rate)
            self._num_averaged_steps += 1
            if self._num_averaged_steps == self.settings.averaged_steps:
                self._begin_blocks(self.progress.agreed_samples)
        self._num_steps += num_samples > 0
        if num_samples == 0:
            self._gradients.withdraw()
        return totals.finishing == self.communicator.size

    # -- each worker at its own pace -------------------------------------------------------------------------------

    def _take_own_pace(self) -> None:
        self.has_own_pace, settings = True, self.settings
        self._pace = OwnPace(
            self.communicator,
            num_fragments=len(self._fragments),
            local_steps=settings.local_steps,
            delay_steps=settings.delay_steps,
            max_staleness=settings.max_staleness,
        )
        self._learning_rate_check.remedy = (
            "the ranks take different numbers of steps, so compute the rate from optimizer.global_samples"
        )

    def deal_batches_to(self, claimant: Claimant) -> None:
        if self._pace is not None:
            self._pace.claimant = claimant

    def _wait_for_mean(self) -> None:
        with nullcontext() if self._pace is None else self._pace.waiting():
            super()._wait_for_mean()

    def _runs_ahead(self) -> bool:
        handle = self._in_flight[0].handle

        def wait(seconds: float) -> None:
            with self._timed("blocked_seconds"):
                self._run(until(handle.done, seconds))

        return self._pace is not None and self._pace.runs_ahead_of(handle, wait)

    def _apply_counters(
        self, totals: ControlCounters, own_samples: int, learning_rate: float, round_number: int
    ) -> None:
        super()._apply_counters(totals, own_samples, learning_rate, round_number)
        if self._pace is not None and not totals.finishing:
            self.progress.share = self._pace.share_after(own_samples, totals.samples) or self.progress.share

    # A slow rank needs more rounds for the same number of steps. If a fast one waits for it in a script's barrier, both
    # would hang. The fast one then takes part in further rounds, as if it were at y and had taken no step.

    @property
    def awaited(self) -> int | None:
        """The number of rounds started, if that may differ between ranks at the same step."""
        return self._round + len(self._in_flight) if self.has_own_pace else None

    def can_assist(self, awaited: int) -> bool:
        has_room = len(self._in_flight) < self._max_in_flight or self._in_flight[0].handle.done()
        return self._round + len(self._in_flight) < awaited and has_room

    def assist(self) -> None:
        self._is_assisting = True
        try:
            if len(self._in_flight) == self._max_in_flight:
                self._synchronise()
            self._num_local_steps = max(self._num_local_steps, self._start_of_round(len(self._in_flight)))
            self._send()
        finally:
            self._is_assisting = False

    # -- finishing -------------------------------------------------------------------------------------------------

    def _finish(self) -> Waits[None]:
        while self._num_averaged_steps < self.settings.averaged_steps:
            if (yield from self._averaged_step(0, finishing=True)):
                return
        yield from super()._finish()
        self._first_round, self._num_local_steps = self._round, 0
        if self._pace is not None:
            self._pace.pause()
        if self.settings.outer != "none":
            self.parameters.copy_from(self._outer_weights)  # Staleness leaves rounding errors.
        else:
            self._end_at_common()
            self._reset_common()

    def _has_sent_all_steps(self) -> bool:
        if self._pace is not None:
            return not self._pace.has_unsent_steps
        # Skipping a round changes which fragment is next, so the settings of earlier releases still take it.
        return self._streams and set(self._samples_before.values()) == {self.progress.agreed_samples}

    def _workers_are_equal(self) -> bool:
        """Every worker computes y for itself, and different hardware rounds differently, above all in IsoLoCo.

        Such differences are left alone until they have added up, and are then removed from y itself.
        """
        if self.settings.outer == "none" or self._num_averaged_steps < self.settings.averaged_steps:
            return super()._workers_are_equal()
        flat, communicator = self.parameters, self.communicator
        if len(set(communicator.allgather(flat.checksum()))) == 1:
            return True
        # Entries that a script has written, such as pruned weights, are not at y. All workers must agree on them.
        written = checksums_of(x.masked_fill(x == y, torch.inf) for x, y in self._weights_and_outer_weights())
        if len(set(communicator.allgather(hash(tuple(written))))) > 1:
            return False
        sample = self._outer_weights[:: flat.num_elements // _NUM_COMPARED + 1].cpu().double()
        mean = communicator.average(sample.clone(), self._name("replicas.sample"))
        if any(communicator.allgather(bool(sample.dist(mean) > _MAX_REPLICA_DISTANCE * mean.norm()))):
            are_at_y = [(x == y).to(self._state_device) for x, y in self._weights_and_outer_weights()]
            communicator.broadcast(self._outer_weights, self._name("replicas"))
            for is_at_y, (x, y) in zip(are_at_y, self._weights_and_outer_weights(), strict=True):
                torch.where(is_at_y.to(x.device), y, x, out=x)
        return True

    def _weights_and_outer_weights(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yields matching pieces of x and y, both in the dtype and on the device of x."""
        buffers = self.parameters.buffers
        for buffer, outer in zip(buffers, self._outer_weights.split(list(map(len, buffers))), strict=True):
            for x, y in zip(buffer.split(_PIECE_ELEMENTS), outer.split(_PIECE_ELEMENTS), strict=True):
                yield x, y.to(x.device, x.dtype)

    def _keep_own_weights(self) -> dict[int, torch.Tensor]:
        may_use_y = self._memory.is_shared and self.settings.outer != "none"
        if may_use_y and all(torch.equal(x, y) for x, y in self._weights_and_outer_weights()):
            return {0: self._outer_weights}
        return super()._keep_own_weights()

    def discard_state(self) -> None:
        super().discard_state()
        self._outer_weights = self._outer_momentum = self._common
        self._outer_steps, self._has_progress, self._group_rates, self._sent_weights = {}, {}, {}, {}

    def _state(self) -> dict[str, Any]:
        outer = {"outer_weights": self._outer_weights, "outer_momentum": self._outer_momentum}
        return {
            **super()._state(),
            "num_averaged_steps": self._num_averaged_steps,
            "outer": self.settings.outer,
            **outer,
            **(
                {"rate_ratios": [each.ratios for each in self._group_rates.values()]}
                if self._group_rates
                else {}
            ),
        }

    def _restore(self, state: dict[str, Any]) -> None:
        if state.get("rests") and state.get("outer", self.settings.outer) != self.settings.outer:
            raise ValueError(
                f"the state holds residuals that only --outer {state['outer']} can use: resume with that, or "
                "start a new run"
            )
        if state.get("rests") and self._streams:
            raise ValueError(
                "the state holds residuals that --low-memory would lose: resume without that option, or start a new run"
            )
        super()._restore(state)
        self._first_round, self._num_averaged_steps = self._round, state["num_averaged_steps"]
        self._begin_blocks(state["agreed_samples"])
        if len(self._outer_weights) and len(state["outer_weights"]):  # The outer optimizer may have changed.
            self._outer_weights.copy_(state["outer_weights"])
        self._restore_momentum(state)

    def _restore_momentum(self, state: dict[str, Any]) -> None:
        if len(self._outer_momentum) and len(state["outer_momentum"]):
            self._outer_momentum.copy_(state["outer_momentum"])
        if (state.get("outer", self.settings.outer) == "slowmo") != (self.settings.outer == "slowmo"):
            self._outer_momentum.zero_()  # Only SlowMo's is divided by the learning rate.
        for rates, ratios in zip(self._group_rates.values(), state.get("rate_ratios", ()), strict=False):
            rates.ratios = list(ratios) if len(ratios) == len(rates.ratios) else rates.ratios

    def common_state(self) -> dict[str, torch.Tensor]:
        # SlowMo's momentum has another unit, so it must not be loaded as that of another outer optimizer.
        return {f"{self.settings.outer}_momentum": self._outer_momentum} if len(self._outer_momentum) else {}

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._begin_blocks(samples)
        self._outer_momentum.zero_()
        for rates in self._group_rates.values():
            rates.ratios = [0.0] * len(rates.ratios)

    def begin_from(self, state: dict[str, Any]) -> None:
        super().begin_from(state)
        self._num_averaged_steps = state["num_averaged_steps"]
        self._restore_momentum(state)
