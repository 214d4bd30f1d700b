"""What `auto` offered in commit a5a8bcc: members of `Chooser`, and the time of IsoLoCo's outer step."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from pushreduce.algorithms.auto.candidates import is_lean
from pushreduce.algorithms.auto.choice import whitens_at
from pushreduce.algorithms.components.hidden_matrices import hidden_matrices
from pushreduce.algorithms.localsgd.isotropic import make_isotropic
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.simulated.cluster.work import newton_schulz_products

_NUM_TRIALS, _MAX_SIDE_ON_CPU = 2, 384


def init_chooser(
    initialise: Callable[..., None],
    self: Any,
    communicator: Any,
    model: Any,
    optimizer: Any,
    is_full_fine_tuning: bool = False,
) -> None:
    initialise(self, communicator, model, optimizer)


def suits_rate(self: Any, learning_rate: float) -> bool:
    return whitens_at(self._optimizer, learning_rate) == whitens_at(self._optimizer, self.learning_rate)


def fits(self: Any, candidate: Any, parameters: Sequence[torch.nn.Parameter]) -> bool:
    if is_lean(candidate.settings):
        return True
    has_matrices = not set(hidden_matrices(self._model)).isdisjoint(parameters)
    return candidate.num_fragments <= len(parameters) and (has_matrices or not candidate.is_isotropic)


def measure_isotropic_step(communicator: Communicator, matrices: Sequence[torch.Tensor]) -> float:
    """Returns the slowest rank's time to make a typical matrix isotropic, per multiplication. It is collective."""
    typical = sorted(matrices, key=lambda each: newton_schulz_products(each.shape))[len(matrices) // 2]
    # A CPU reaches its full speed with small matrices, and would need minutes for a large one.
    shape = [min(each, _MAX_SIDE_ON_CPU) if typical.is_cpu else each for each in typical.shape]
    sample, trials = torch.ones(shape, dtype=torch.float32, device=typical.device).triu_(), []
    for _ in range(_NUM_TRIALS):
        start = communicator.clock.now()
        make_isotropic(sample)
        sample[0, 0].item()  # This waits for a GPU.
        trials.append(communicator.clock.now() - start)
    return float(max(communicator.allgather(min(trials)))) / newton_schulz_products(shape)
