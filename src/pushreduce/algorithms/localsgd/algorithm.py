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

IsoLoCo is DiLoCo with the singular values of each hidden matrix of d made equal (`isotropic.py`). SparseLoCo (Sarfi
et al. 2025) has no u. A worker accumulates its own progress in its residual e_i, and sends only the largest entries:

        e_i <- beta e_i + x_i - y,  m_i <- topk(e_i),  e_i <- e_i - m_i       (7)
        y <- y + alpha sum_i m_i / (the number of workers that sent the entry)    (8)

With staleness D, the all-reduce is in flight during D further local steps, whose progress is kept:
x_i <- y + (x_i - s_i), where s_i is the snapshot that was sent. D = H gives CO2 (Sun et al. 2024). Fragments of the
model can be averaged in turn within a block (Streaming DiLoCo, Douillard et al. 2025). Post-local SGD (Lin et al. 2020)
starts with warm-up steps that average the gradients.

The variant that `streaming` chooses has a package of its own, `algorithms/streaming`.
"""

from __future__ import annotations

import math
from typing import Any, Unpack

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.hidden_matrices import hidden_matrices
from pushreduce.algorithms.families.fragments import Fragment
from pushreduce.algorithms.families.weight_averaging import WeightAveraging
from pushreduce.algorithms.localsgd.blocks import Blocks
from pushreduce.algorithms.localsgd.group_rates import GroupRates
from pushreduce.algorithms.localsgd.isotropic import make_isotropic
from pushreduce.algorithms.localsgd.outer_step import OuterStep, are_still
from pushreduce.algorithms.localsgd.replicas import agree_on_weights, is_at
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.flat import in_cpu_pieces
from pushreduce.communication.interface.handles import Handle


class LocalSGD(WeightAveraging, Blocks):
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
            **shared,
        )
        self._outer_weights = self._outer_momentum = torch.empty(0, device="cpu")  # y and u
        if settings.outer != "none":
            # Compressed messages hold the difference from y, so that even the first need not be sent in full.
            self._outer_weights = self._common if self._is_compressed else self.parameters.new_payload()
        if settings.outer not in ("none", "sparseloco"):
            self._outer_momentum = self.parameters.new_payload().zero_()
        if self._keeps_residual and settings.num_fragments > len(self.parameters.parameters):
            raise ValueError(
                f"--outer {settings.outer} keeps a residual per parameter, so it needs whole ones in each fragment: "
                f"give at most --num-fragments {len(self.parameters.parameters)}"
            )
        # A mean of more than two equal weights is rounded, but a mean of zeros is not.
        self._sends_changes = settings.outer != "none" and not self._is_compressed and communicator.size > 2
        hidden = set(hidden_matrices(model) if settings.outer == "isoloco" else ())
        matrices = {
            index for index, parameter in enumerate(self.parameters.parameters) if parameter in hidden
        }
        self._outer_steps = {
            fragment: OuterStep(settings, self._layout_of(fragment), matrices) for fragment in self._fragments
        }
        if settings.outer == "isoloco" and not any(step.matrices for step in self._outer_steps.values()):
            raise ValueError(
                "--outer isoloco changes the matrices of hidden linear layers, but no fragment holds a whole one: use "
                "--outer nesterov, or lower --num-fragments if the model has such layers"
            )
        # Whether a local step has followed each fragment's last message.
        self._has_progress = dict.fromkeys(self._fragments, False)
        self._mean_rates: list[float] = []  # The latest means over the ranks that are still training.
        self._group_rates: dict[Fragment, GroupRates] = {}
        for fragment, step in self._outer_steps.items():
            if settings.outer == "slowmo" and len(optimizer.param_groups) > 1:
                parameters = [self.parameters.parameters[index] for index in step.sizes]
                self._group_rates[fragment] = GroupRates(optimizer, parameters)
            if fragment.compressed is not None:
                fragment.compressed.leaves_out_decay = settings.outer == "isoloco"
                fragment.compressed.updates_common = settings.outer == "none"
        self._begin_blocks(0)

    def _describe(self, fragment: Fragment) -> dict[str, Any]:
        own = {} if self.settings.outer == "none" else self._outer_steps[fragment].describe()
        return super()._describe(fragment) | own

    def _local_step(self, num_samples: int) -> None:
        self._local_update()  # (1)
        self._count_step(num_samples)
        self._has_progress = dict.fromkeys(self._fragments, True)
        self._after_local_step()

    def _after_local_step(self) -> None:
        self._num_local_steps += 1
        while self._is_mean_due or self._is_message_due:
            if self._is_mean_due:
                self._synchronise()
            else:
                self._send()  # (2)

    def _take_snapshot(self, fragment: Fragment) -> None:
        super()._take_snapshot(fragment)
        if self._sends_changes:
            fragment.sent.sub_(self._outer_weights[fragment.first :][: fragment.num_elements])
        if self._keeps_residual and fragment.compressed is not None:
            # Without this, the rounds of `finish()` would use up the residual.
            fragment.compressed.abstains = not self._has_progress[fragment]
            if self.settings.outer == "sparseloco" and self._has_progress[fragment]:
                fragment.compressed.compressor.feedback.decay(self.settings.outer_momentum)  # (7)
            indices = self._outer_steps[fragment].sizes if self._has_progress[fragment] else ()
            fragment.compressed.unchanged = self._unchanged_in(fragment, indices)
        self._has_progress[fragment] = False

    def _send_beside(self, fragment: Fragment, name: str, *, finishing: bool) -> list[Handle]:
        rates = self._group_rates.get(fragment)
        return [rates.send(self.communicator, f"{name}.rates", is_training=not finishing)] if rates else []

    # -- applying a mean -------------------------------------------------------------------------------------------

    def _apply_mean(self, fragment: Fragment) -> None:
        first = fragment.first
        mean = fragment.mean
        if self._sends_changes:
            for tensor in (mean, fragment.sent) if self._keeps_sent else (mean,):
                tensor.add_(self._outer_weights[first:][: len(mean)])
        if fragment in self._group_rates:
            self._mean_rates = self._group_rates[fragment].receive() or self._mean_rates
        # Without this, momentum alone would move the mean at every finish().
        if self._have_moved(self._round % self._num_fragments):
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
        if self._keeps_sent:
            # (3), with staleness
            self.parameters.add_(torch.sub(mean, fragment.sent, out=fragment.sent), first)
        else:
            self.parameters.copy_from(mean, first)  # (3)

    def _report_drift(self, distances: list[float]) -> None:
        self.stats.gauges["drift"] = math.hypot(*distances)

    def _outer_step(self, fragment: Fragment, *, is_late_part: bool = False) -> None:
        """Runs the outer optimizer (equations 4 to 6, or 8). See `OuterStep.apply` for `is_late_part`."""
        settings = self.settings
        step = self._outer_steps[fragment]
        own = slice(fragment.first, fragment.first + fragment.num_elements)
        weights = self._outer_weights[own]
        momentum = self._outer_momentum[own]
        gamma = self._mean_learning_rate if settings.outer == "slowmo" else 1.0
        if fragment in self._group_rates:
            gamma = self._group_rates[fragment].rescale(step.by_parameter(momentum), self._mean_rates)
        if gamma == 0.0:  # The schedule has ended, or no rate is known yet. The progress still counts.
            weights.lerp_(fragment.mean, settings.outer_lr)
            return
        gradient = torch.sub(weights, fragment.mean, out=fragment.mean)  # (4)
        if gamma != 1.0:
            gradient.div_(gamma)
        if settings.outer == "sparseloco":
            weights.sub_(gradient, alpha=settings.outer_lr)  # (8)
            return
        for matrix_place in step.matrices:
            is_still = are_still(matrix := matrix_place.view_of(gradient), matrix_place.view_of(momentum))
            make_isotropic(matrix)
            matrix.masked_fill_(is_still, 0.0)
        if fragment.compressed is not None and fragment.compressed.leaves_out_decay:
            fragment.compressed.add_decay(gradient, weights, sign=-1)
        step.apply(weights, momentum, gradient, gamma=gamma, is_late_part=is_late_part)

    def _begin_blocks(self, agreed_samples: int) -> None:
        super()._begin_blocks(agreed_samples)
        if self.settings.outer != "none":
            self.parameters.copy_to(self._outer_weights)
        self._reset_common()

    # -- finishing -------------------------------------------------------------------------------------------------

    def _finish_blocks(self) -> Waits[None]:
        yield from super()._finish_blocks()
        if self.settings.outer != "none":
            self.parameters.copy_from(self._outer_weights)  # Staleness leaves rounding errors.
        else:
            self._end_at_common()
            self._reset_common()

    def _workers_are_equal(self) -> bool:
        has_outer_weights = self.settings.outer != "none" and not self._is_warming_up
        return agree_on_weights(
            self, self._outer_weights if has_outer_weights else None, self._name("replicas")
        )

    def _keep_own_weights(self) -> dict[int, torch.Tensor]:
        if (
            self._memory.is_shared
            and self.settings.outer != "none"
            and is_at(self.parameters, self._outer_weights)
        ):
            return {0: self._outer_weights}
        return super()._keep_own_weights()

    # -- state -----------------------------------------------------------------------------------------------------

    def discard_state(self) -> None:
        super().discard_state()
        self._outer_weights = self._outer_momentum = self._common
        self._outer_steps = {}
        self._has_progress = {}
        self._group_rates = {}

    def _state(self) -> dict[str, Any]:
        state = super()._state() | self._block_state(self._outer_weights, self._outer_momentum)
        ratios = [rates.ratios for rates in self._group_rates.values()]
        return state | ({"rate_ratios": ratios} if ratios else {})

    def _restore(self, state: dict[str, Any]) -> None:
        self._refuse_residuals_of_other_outer(state)
        super()._restore(state)
        self._restore_blocks(state, self._outer_weights, self._outer_momentum)

    def _restore_common(self, state: dict[str, Any], momentum: torch.Tensor) -> None:
        super()._restore_common(state, momentum)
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
        self._restore_common(state, self._outer_momentum)
