"""CHOCO-SGD (Koloskova, Stich and Jaggi, 2019), as a plug-in that sends its neighbours only the largest changes.

    horovodrun -np 4 python src/train.py --algorithm examples/own_algorithm/choco_sgd.py --kept-fraction 0.01

The neighbours of worker i know only a public copy p_i of its weights. With the mixing matrix W of a fixed graph:

    x_i <- x_i - gamma g_i                                  (1)
    q_i <- top_k(x_i - p_i), which is sent                  (2)
    p_i <- p_i + q_i,   s_i <- s_i + sum_j W_ij q_j         (3)
    x_i <- x_i + consensus_rate (s_i - p_i)                 (4)

So s_i is the weighted mean of the public copies, and step (4) leaves the workers' mean as it is.
"""

from dataclasses import dataclass
from typing import ClassVar

import torch

from pushreduce import AlgorithmSpec, GraphSettings, NeighbourAveraging


@dataclass(frozen=True)
class ChocoSettings(GraphSettings):
    """CHOCO-SGD."""

    kept_fraction: float = 0.01
    """The fraction of the entries that a message holds."""
    consensus_rate: float = 0.1
    """The size of the step towards the neighbours. Fewer entries need a smaller one."""

    INTERVALS: ClassVar = {"kept_fraction": "(0, 1]", "consensus_rate": "(0, 1]"}


class ChocoSGD(NeighbourAveraging):
    """One worker of CHOCO-SGD."""

    def set_up(self):
        if (self.mixing_matrix(0) != self.mixing_matrix(1)).any():
            raise ValueError("CHOCO-SGD needs a fixed graph: give one such as --graph torus")
        self.public = self.new_state("public")
        self.mean_of_public = self.new_state("mean_of_public")
        self.mixed_model_sizes = 2 * self.settings.kept_fraction  # Each value has an index.

    def take_round(self, gradient):
        if gradient is not None:
            self.step_along(gradient)  # (1)
        change = -self.public
        self.parameters.add_to(change)
        count = max(round(self.settings.kept_fraction * len(change)), 1)
        indices = change.abs().topk(count, sorted=False).indices.to(torch.int32)
        values = change[indices]

        own_weight, weights = self.own_weight, self.in_neighbours
        received = self.exchange_with_neighbours({to: [indices, values] for to in self.out_neighbours})  # (2)

        self.public.index_add_(0, indices, values)  # (3)
        self.mean_of_public.index_add_(0, indices, values, alpha=own_weight)
        for sender, (its_indices, its_values) in received.items():
            self.mean_of_public.index_add_(0, its_indices, its_values, alpha=weights[sender])
        self.parameters.add_(self.mean_of_public - self.public, alpha=self.settings.consensus_rate)  # (4)


SPEC = AlgorithmSpec(
    name="choco-sgd",
    title="CHOCO-SGD",
    summary="each worker sends its neighbours the largest changes of its weights",
    implementation=f"{__name__}:ChocoSGD",
    settings=ChocoSettings,
)
