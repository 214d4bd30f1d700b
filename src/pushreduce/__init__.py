"""Trains one PyTorch model on several machines whose network is slower than their accelerators.

A training loop needs either a `DividedStep` or a `DistributedOptimizer`. The names
below are imported on first use, so `import pushreduce` is fast and does not start MPI.

- `DividedStep` computes one machine's gradient on all ranks, and leaves your optimizer as it is.
- `init`, `rank`, `size`, `local_rank` and `local_size` start the ranks and identify this process.
- `DistributedOptimizer` wraps a torch optimizer and synchronises the model with the algorithm that you choose.
  Its `prepare` deals out one machine's samples to ranks that take local steps.
- `CompressionState` and `compression_hook` compress the gradients of any DDP script, also under plain torchrun.
  `compress_gradients` gives that hook to a `Trainer` of Transformers or Lightning.
- `mark_loss` scales a summed loss from a rank's part up to the whole batch.
- `DividedBatchSampler` and `SharedBatchSampler` divide or assign the batches of a loader that is not prepared.
- `host_mesh` returns the device mesh over which the ranks of a host can shard a model with FSDP2.
- `mean` averages a number or a tensor over all ranks, for example a loss that you want to log.
- `time_and_traffic` splits the process's time and traffic among start-up, training, evaluation and other phases.
- `allreduce`, `allgather`, `broadcast`, `barrier` and their variants are collective calls with Horovod's names.
- `AlgorithmSpec`, `NeighbourAveraging` and `GraphSettings` are the parts of your own algorithm on a graph.

The subpackages form layers. Each may import only those that are listed before it, which import-linter checks.

| Package | Contents |
| --- | --- |
| `settings` | Reading, validating and saving settings, without torch or MPI |
| `communication` | The `Communicator` interface, and its implementations for MPI, torch.distributed and simulations |
| `compression` | Wire formats and low-rank compression with error feedback |
| `algorithms` | Each algorithm with its settings, oracle and cost model, and the worker that runs one |
| `optimizer` | `DistributedOptimizer`, its guards, and a script's collective calls |
| `gradients` | `DividedStep` and the communication hook, which average the gradients in every step |
| `integrations` | Adapters for Lightning, Transformers, Accelerate and Horovod's calls |
| `workloads` | The data, models, losses and metrics of the built-in tasks |
| `run` and `research` | `pushreduce run`, and the program `train` with its tools. Neither imports the other |
| `self_test` | The check of an installation, on real processes |
| `cli` | The `pushreduce` command |
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pushreduce.algorithms.base.shared_settings import GraphSettings
    from pushreduce.algorithms.base.spec import AlgorithmSpec
    from pushreduce.algorithms.families.neighbour_averaging import NeighbourAveraging
    from pushreduce.gradients.hooks.compression_hook import CompressionState, compression_hook
    from pushreduce.gradients.hooks.trainer_hook import compress_gradients
    from pushreduce.gradients.step import DividedStep
    from pushreduce.integrations.horovod_style import (
        Average,
        Max,
        Min,
        Product,
        Sum,
        allgather,
        allgather_object,
        allreduce,
        barrier,
        broadcast,
        broadcast_object,
        broadcast_optimizer_state,
        broadcast_parameters,
    )
    from pushreduce.optimizer.batches.parts import mark_loss
    from pushreduce.optimizer.divided_sampler import DividedBatchSampler
    from pushreduce.optimizer.optimizer import DistributedOptimizer
    from pushreduce.optimizer.process import (
        host_mesh,
        init,
        local_rank,
        local_size,
        mean,
        rank,
        size,
        time_and_traffic,
    )
    from pushreduce.optimizer.sampler import SharedBatchSampler

__all__ = [
    "AlgorithmSpec",
    "Average",
    "CompressionState",
    "DistributedOptimizer",
    "DividedBatchSampler",
    "DividedStep",
    "GraphSettings",
    "Max",
    "Min",
    "NeighbourAveraging",
    "Product",
    "SharedBatchSampler",
    "Sum",
    "allgather",
    "allgather_object",
    "allreduce",
    "barrier",
    "broadcast",
    "broadcast_object",
    "broadcast_optimizer_state",
    "broadcast_parameters",
    "compress_gradients",
    "compression_hook",
    "host_mesh",
    "init",
    "local_rank",
    "local_size",
    "mark_loss",
    "mean",
    "rank",
    "size",
    "time_and_traffic",
]

_MODULES = {
    "AlgorithmSpec": "algorithms.base.spec",
    "CompressionState": "gradients.hooks.compression_hook",
    "DistributedOptimizer": "optimizer.optimizer",
    "DividedBatchSampler": "optimizer.divided_sampler",
    "DividedStep": "gradients.step",
    "GraphSettings": "algorithms.base.shared_settings",
    "NeighbourAveraging": "algorithms.families.neighbour_averaging",
    "SharedBatchSampler": "optimizer.sampler",
    "compress_gradients": "gradients.hooks.trainer_hook",
    "compression_hook": "gradients.hooks.compression_hook",
    "host_mesh": "optimizer.process",
    "init": "optimizer.process",
    "local_rank": "optimizer.process",
    "local_size": "optimizer.process",
    "mark_loss": "optimizer.batches.parts",
    "mean": "optimizer.process",
    "rank": "optimizer.process",
    "size": "optimizer.process",
    "time_and_traffic": "optimizer.process",
}
"""The module of each name that is not one of Horovod's calls. A name imports only its own module."""


def __getattr__(name: str) -> Any:
    if name == "integrations":  # Scripts reach its modules as attributes, without importing them.
        return import_module(f"pushreduce.{name}")
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = _MODULES.get(name, "integrations.horovod_style")
    value = getattr(import_module(f"pushreduce.{module}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
