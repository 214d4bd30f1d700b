"""Shards the model of `train --fsdp` within each host, and evaluates and saves it in that form."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor import DTensor

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.algorithms.worker.sharding.lockstep import Activity
from pushreduce.algorithms.worker.sharding.mesh import new_host_mesh
from pushreduce.algorithms.worker.sharding.shards import local_part, reshard
from pushreduce.algorithms.worker.sharding.synchronous import refuse_unequal_hosts
from pushreduce.algorithms.worker.sharding.weights import ShardedWeights
from pushreduce.communication.interface.agreement import agree, build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.research.training.compute.recasting import cast_weights_twice
from pushreduce.research.training.rank_model import RankModel
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.interface import Samples, Workload


def check_hosts_for_all_reduce(communicator: Communicator) -> None:
    """Raises AgreedError on all ranks if the first backward pass would refuse the hosts. It is collective."""
    sizes = communicator.allgather(communicator.local_size)
    agree(communicator, lambda: refuse_unequal_hosts(sizes))


def shard_model(
    model: nn.Module,
    workload: Workload,
    communicator: Communicator,
    device: torch.device,
    precision: str = "none",
) -> None:
    """Shards a model that is on the CPU, and moves it to `device` one layer at a time. It is collective.

    Args:
        precision: The value of --autocast.

    Raises:
        AgreedError: On all ranks, if the model or the workload cannot be sharded.
    """

    def check() -> None:
        if not workload.can_shard:
            raise ValueError(
                f"the model for {workload.name} calls its layers in a way that FSDP cannot follow: remove --fsdp"
            )
        if workload.model_metrics:
            raise ValueError(
                f"the metric {workload.model_metrics[0].title!r} needs the whole model on one rank: remove it, or "
                "--fsdp"
            )
        saved = model.state_dict()
        if frozen := [
            name
            for name, parameter in model.named_parameters()
            if not parameter.requires_grad and name in saved
        ]:
            raise ValueError(
                f"--fsdp saves only trained parameters, but the state has the frozen '{frozen[0]}': remove --fsdp"
            )

    def shard() -> None:
        for module in [*_layers_of(model), model]:
            module.register_forward_hook(_without_views)
            fully_shard(module, mesh=mesh)
        if precision != "none":
            cast_weights_twice(model)

    agree(communicator, check)
    mesh = new_host_mesh(communicator, device.type)
    agree(communicator, shard)


def _without_views(_module: nn.Module, _inputs: Any, outputs: Any) -> Any:
    """Copies the outputs that are views. After an in-place operation on one, FSDP would miss its backward pass."""
    return torch_private.tree_map_only(
        Tensor,
        lambda tensor: tensor.clone() if tensor.requires_grad and torch_private.is_view(tensor) else tensor,
        outputs,
    )


def _layers_of(model: nn.Module) -> list[nn.Module]:
    """Returns the elements of the outermost lists of modules. One with a tied parameter has to stay with the root."""
    lists = (nn.ModuleList, nn.Sequential)

    def uses_in(module: nn.Module) -> Counter[nn.Parameter]:
        return Counter(parameter for _, parameter in module.named_parameters(remove_duplicate=False))

    def find(module: nn.Module) -> Iterator[nn.Module]:
        for child in module.children():
            if not isinstance(module, lists) or isinstance(child, lists):
                yield from find(child)
            elif (own := uses_in(child)) and all(
                uses[parameter] == count for parameter, count in own.items()
            ):
                yield child

    uses = uses_in(model)
    return list(find(model))


class ShardedRankModel(RankModel):
    """A rank's shards. The constructor is collective.

    Raises:
        AgreedError: On all ranks, if a training sample cannot be read.
    """

    def __init__(
        self, algorithm: Algorithm, weights: ShardedWeights, workload: Workload, precision: str
    ) -> None:
        super().__init__(algorithm, workload, precision)
        self._weights = weights
        self._shards = weights.shards
        self._lockstep = weights.lockstep
        self.module = weights.shards.model
        parameter: Any = self._shards.parameters[0]
        self._group = parameter.device_mesh.get_group()
        self._place = (parameter.device, parameter.dtype)
        # A rank that has run out of validation samples goes on making passes with this batch.
        self._filler = build_on_all(algorithm.communicator, lambda: next(workload.train_batches()))

    # Evaluation

    def copy_weights(self) -> Tensor:
        return self._shards.copy()

    @contextmanager
    def holding(self, weights: Tensor) -> Iterator[None]:
        self._shards.swap(weights)
        try:
            yield
        finally:
            self._shards.swap(weights)

    def squared_distance(self, weights: Tensor) -> float:
        square = torch.tensor(self._shards.squared_distance(weights), dtype=torch.float64, device="cpu")
        dist.all_reduce(square, group=self._group)
        return float(square)

    @contextmanager
    def own_passes(self) -> Iterator[None]:
        with super().own_passes():
            try:
                yield
            except ValueError, OSError:
                # The ranks can agree on these errors only once all have made their passes.
                self._fill_in()
                raise
            self._fill_in()

    @torch.no_grad()
    def _fill_in(self) -> None:
        was_training = self.module.training
        batch = self._filler.to(*self._place)
        self.module.eval()
        self._lockstep.fill_in(lambda: self._workload.loss(self.module, batch))
        self.module.train(was_training)

    def samples(self, batch: Batch | None, num_samples: int) -> Samples | None:
        """Returns sample outputs for rank 0's batch on that rank, and None on the others.

        All ranks of the first host compute the same outputs, so that they generate equally many tokens.
        """
        rank = self._algorithm.communicator.rank
        if self._algorithm.worker_of_rank[rank] > 0:
            return None
        if (batch := self._of_first_rank(batch)) is None:
            return None
        assert isinstance(self.module, FSDPModule)
        self.module.unshard()  # Generating text does not go through the root's `forward`.
        samples = self._samples_of(batch.to(*self._place), num_samples)
        reshard(self.module)
        return samples if rank == 0 else None

    def _of_first_rank(self, batch: Batch | None) -> Batch | None:
        """Returns the batch of the host's first rank. It is collective within the host."""
        communicator = self._algorithm.communicator
        data = b""
        if batch is not None and self._lockstep.rank == 0:
            rows = None if batch.rows is None else batch.rows.tolist()
            data = communicator.serialise((batch.inputs.cpu(), batch.targets.cpu(), batch.sample_count, rows))
        length_by_rank = self._lockstep.gather(Activity.DRAW, len(data))[0]
        length = length_by_rank[0]
        if length == 0:
            return None
        message = torch.frombuffer(bytearray(data or length), dtype=torch.uint8)
        dist.broadcast(message, group=self._group, group_src=0)
        inputs, targets, sample_count, rows = communicator.deserialise(message.numpy().tobytes())
        return Batch(inputs, targets, sample_count, None if rows is None else np.array(rows, dtype=np.int64))

    # Checkpoints

    def own_state(self, optimizer: torch.optim.Optimizer, algorithm_state: dict[str, Any]) -> dict[str, Any]:
        state = {"model": dict(self.module.state_dict()), "optimizer": optimizer.state_dict()}
        return torch_private.tree_map_only(DTensor, local_part, state)

    def loadable(self, state: dict[str, Any], optimizer: torch.optim.Optimizer) -> dict[str, Any]:
        present = self.module.state_dict()
        parameters = parameters_of(optimizer)
        model = {name: _as_shard_of(present[name], value) for name, value in state["model"].items()}
        by_parameter = {
            index: {key: _as_shard_of(parameters[index], value) for key, value in own.items()}
            for index, own in state["optimizer"]["state"].items()
        }
        return {**state, "model": model, "optimizer": {**state["optimizer"], "state": by_parameter}}

    def load_consensus(self, state: dict[str, Any]) -> None:
        self._weights.load_whole(state)


def _as_shard_of(whole: Any, value: Any) -> Any:
    """Reverses `local_part` for a tensor that is sharded like `whole`. Counters of steps are not."""
    if not (isinstance(whole, DTensor) and torch.is_tensor(value) and value.dim() > 0):
        return value
    return DTensor.from_local(
        value.to(whole.device), whole.device_mesh, whole.placements, shape=whole.shape, stride=whole.stride()
    )
