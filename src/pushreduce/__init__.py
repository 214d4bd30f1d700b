"""Trains one PyTorch model on several machines whose network is slower than their accelerators.

To use it in your own training loop, call `init()` and wrap your optimizer in a `DistributedOptimizer`. The names
below are imported on first use, so `import pushreduce` is fast and does not start MPI.

- `init`, `rank`, `size`, `local_rank` and `local_size` start the ranks and identify this process.
- `DistributedOptimizer` wraps a torch optimizer and synchronises the model with the algorithm that you choose.
  Its `prepare` gives each rank its part of one machine's batches.
- `CompressionState` and `compression_hook` compress the gradients of any DDP script, also under plain torchrun.
  `compress_gradients` gives that hook to a `Trainer` of Transformers or Lightning.
- `mark_loss` says how a loss was reduced, if a message asks for that.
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
| `algorithms` | The registry, and for each algorithm its implementation, settings, oracle and cost model |
| `engine` | The worker that runs an algorithm, `DistributedOptimizer`, and the automatic choice |
| `workloads` | The data, models, losses and metrics of the built-in tasks |
| `integrations` | Adapters for Lightning, Transformers, Accelerate and Horovod's calls |
| `training` | The training loop, with its schedules, evaluation, checkpointing and reporting |
| `simulation` | Calibration, prediction of training time, and the replay of recorded runs |
| `cluster` | The launcher, the supervisor, the cluster check and the emulated cluster |
| `self_test` | The check of an installation, on real processes |
| `cli` | The `pushreduce` command |

`recipes` holds ready-made settings files.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pushreduce.algorithms.base.shared_settings import GraphSettings
    from pushreduce.algorithms.base.spec import AlgorithmSpec
    from pushreduce.algorithms.families.neighbour_averaging import NeighbourAveraging
    from pushreduce.engine.batches.loss_terms import mark_loss
    from pushreduce.engine.divided_sampler import DividedBatchSampler
    from pushreduce.engine.optimizer import DistributedOptimizer
    from pushreduce.engine.process import (
        host_mesh,
        init,
        local_rank,
        local_size,
        mean,
        rank,
        size,
        time_and_traffic,
    )
    from pushreduce.engine.sampler import SharedBatchSampler
    from pushreduce.integrations.ddp.compression_hook import CompressionState, compression_hook
    from pushreduce.integrations.ddp.trainer_hook import compress_gradients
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

__all__ = [
    "AlgorithmSpec",
    "Average",
    "CompressionState",
    "DistributedOptimizer",
    "DividedBatchSampler",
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
    "CompressionState": "integrations.ddp.compression_hook",
    "DistributedOptimizer": "engine.optimizer",
    "DividedBatchSampler": "engine.divided_sampler",
    "GraphSettings": "algorithms.base.shared_settings",
    "NeighbourAveraging": "algorithms.families.neighbour_averaging",
    "SharedBatchSampler": "engine.sampler",
    "compress_gradients": "integrations.ddp.trainer_hook",
    "compression_hook": "integrations.ddp.compression_hook",
    "host_mesh": "engine.process",
    "init": "engine.process",
    "local_rank": "engine.process",
    "local_size": "engine.process",
    "mark_loss": "engine.batches.loss_terms",
    "mean": "engine.process",
    "rank": "engine.process",
    "size": "engine.process",
    "time_and_traffic": "engine.process",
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
