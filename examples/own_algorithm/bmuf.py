"""Blockwise model-update filtering (BMUF) with classical block momentum, as a plug-in in one file.

    horovodrun -np 4 python src/train.py --algorithm examples/own_algorithm/bmuf.py --block-steps 8

All workers start a block at the global model W, and take local steps to x_i. Then:

    G = mean_i x_i - W          (1)
    D <- eta D + zeta G         (2)
    W <- W + D,   x_i <- W      (3)

A checkpoint ends a block early. A block in which no worker has taken a step changes nothing.
"""

from copy import deepcopy
from dataclasses import dataclass
from itertools import takewhile
from typing import ClassVar

import numpy as np

from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity
from pushreduce.algorithms.families.weight_averaging import WeightAveraging
from pushreduce.settings.section import Section


@dataclass(frozen=True)
class BMUFSettings(Section):
    """Blockwise model-update filtering."""

    block_steps: int = 4
    """The number of local steps in a block."""
    block_momentum: float = 0.3
    """eta, the momentum of the global model."""
    block_lr: float = 1.0
    """zeta, the factor on the workers' mean change."""

    INTERVALS: ClassVar[dict[str, str]] = {
        "block_steps": "[1, inf)",
        "block_momentum": "[0, 1)",
        "block_lr": "(0, inf)",
    }


class BMUF(WeightAveraging):
    """One worker of BMUF."""

    def __init__(self, model, optimizer, communicator, settings=None, *, seed=0, **shared):
        # The momentum also moves a single worker, and the rule needs no copy of the weights that were sent.
        super().__init__(model, optimizer, communicator, alone_is_mean=False, keeps_sent=False, **shared)
        self.settings = settings or BMUFSettings()
        self.w = self.parameters.new_payload()
        self.d = self.parameters.new_payload()
        self.steps_in_block = 0
        self.begin_at(0)

    def begin_at(self, samples):
        super().begin_at(samples)
        self.parameters.copy_to(self.w)
        self.d.zero_()
        self.samples_before_block = samples

    def _after_local_step(self):
        self.steps_in_block += 1
        if self.steps_in_block == self.settings.block_steps:
            self._send()
            self._synchronise()

    def _apply_mean(self, fragment):
        self.steps_in_block = 0
        if self.progress.agreed_samples == self.samples_before_block:
            return
        self.samples_before_block = self.progress.agreed_samples
        g = fragment.mean.sub_(self.w)  # (1)
        self.d.mul_(self.settings.block_momentum).add_(g, alpha=self.settings.block_lr)  # (2)
        self.w.add_(self.d)  # (3)
        self.parameters.copy_from(self.w)
        self.stats.counters["blocks"] += 1

    def _state(self):
        return {**super()._state(), "w": self.w, "d": self.d}

    def _restore(self, state):
        super()._restore(state)
        self.w.copy_(state["w"])
        self.d.copy_(state["d"])
        self.samples_before_block = state["agreed_samples"]


def replay(x0, events, gradient, rule, settings, *, seed):
    """The optional oracle, which computes the equations for all workers in float64."""
    w, d = x0, np.zeros_like(x0)
    rules = [deepcopy(rule) for _ in events]
    traces = [iter(trace) for trace in events]
    for _ in range(sum(event["event"] == "post" for event in events[0])):
        x = [w] * len(traces)
        has_steps = False
        for rank, trace in enumerate(traces):
            for event in takewhile(lambda each: each["event"] != "post", trace):
                if event["event"] == "step":
                    g = gradient(rank, event["step"], x[rank])
                    x[rank] = rules[rank].update(x[rank], g, event["learning_rate"])
                    has_steps = True
        if has_steps:
            d = settings.block_momentum * d + settings.block_lr * (np.mean(x, axis=0) - w)
            w = w + d
    return np.tile(w, (len(traces), 1))


SPEC = AlgorithmSpec(
    name="bmuf",
    title="BMUF",
    summary="local steps, then a step with momentum along the workers' mean change",
    implementation=f"{__name__}:BMUF",
    payload_model_sizes=lambda settings, shapes: 1.0,
    memory_model_sizes=lambda settings: 3.0,  # W, D and the message
    settings=BMUFSettings,
    oracle=f"{__name__}:replay",
    shows=(Quantity("blocks", "blocks", "counter"),),
    has_outer_step=lambda settings: True,
)
