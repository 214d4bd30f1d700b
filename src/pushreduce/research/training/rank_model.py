"""The part of the model that one rank holds, as evaluations and checkpoints see it. By default, that is all of it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch import Tensor

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.initial_model import broadcast_model
from pushreduce.research.training.checkpointing.stored_once import sharing_memory
from pushreduce.research.training.compute.autocast import autocast
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.interface import Samples, Workload


def weight_in_mean(algorithm: Algorithm) -> float:
    """Returns the factor on this rank's weights that turns a mean over the ranks into one over the workers.

    It is 1 unless the workers are hosts with different numbers of ranks.
    """
    workers = algorithm.worker_of_rank
    return len(workers) / (len(set(workers)) * workers.count(workers[algorithm.communicator.rank]))


class RankModel:
    """A whole model on every rank. `sharding.py` has the counterpart for `--fsdp`.

    Args:
        precision: the value of --autocast in which evaluations run.
    """

    def __init__(self, algorithm: Algorithm, workload: Workload, precision: str = "none") -> None:
        self._algorithm = algorithm
        self._workload = workload
        self._precision = precision
        self.module = algorithm.model
        """The module that runs the forward passes."""

    # Evaluation

    def copy_weights(self) -> Tensor:
        """Returns this rank's trainable weights as one vector in host memory."""
        flat = self._algorithm.parameters
        weights = torch.empty(flat.num_elements, dtype=flat.payload_dtype, device="cpu")
        flat.copy_to(weights)
        return weights

    @contextmanager
    def holding(self, weights: Tensor) -> Iterator[None]:
        """Lets the model compute with a result of `copy_weights`, without taking more of a GPU's memory."""
        flat = self._algorithm.parameters
        if flat.device.type == "cpu":  # The host's other ranks may be reading these buffers.
            with flat.standing_in(weights):
                yield
            return
        torch.cuda.synchronize(flat.device)  # So may another stream.
        flat.swap(weights)
        try:
            yield
        finally:
            flat.swap(weights)
            torch.cuda.synchronize(flat.device)

    def squared_distance(self, weights: Tensor) -> float:
        """Returns the squared distance of the worker's weights from its ranks' `copy_weights`. All ranks call it."""
        return self._algorithm.parameters.squared_distance(weights)

    def own_passes(self) -> AbstractContextManager[None]:
        """Returns a context in which each rank may make any number of forward passes. All ranks enter it."""
        return autocast(next(self.module.parameters()).device, self._precision)

    def samples(self, batch: Batch | None, num_samples: int) -> Samples | None:
        """Returns the model's outputs for the batch of rank 0. All ranks call it, and the others get None."""
        if self._algorithm.communicator.rank > 0 or batch is None:
            return None
        return self._samples_of(batch, num_samples)

    def _samples_of(self, batch: Batch, num_samples: int) -> Samples | None:
        self.module.eval()
        with RankModel.own_passes(self):
            samples = self._workload.samples(self.module, batch, num_samples)
        self.module.train()
        return samples

    # Checkpoints

    def own_state(self, optimizer: torch.optim.Optimizer, algorithm_state: dict[str, Any]) -> dict[str, Any]:
        """Returns the entries "model" and "optimizer" of this rank's state, which hold only plain tensors."""
        model = sharing_memory(self.module.state_dict(), self._algorithm.parameters, algorithm_state)
        return {"model": model, "optimizer": optimizer.state_dict()}

    def loadable(self, state: dict[str, Any], optimizer: torch.optim.Optimizer) -> dict[str, Any]:
        """Returns a rank's state with those two entries in the form that `load_state_dict` takes."""
        return state

    def load_consensus(self, state: dict[str, Any]) -> None:
        """Loads the state dict of the whole model. All ranks call it."""
        self.module.load_state_dict(state)
        # Each disk has its own copy, and different hardware may have rounded them differently.
        broadcast_model(self._algorithm.communicator, self.module)
