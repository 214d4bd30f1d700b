"""Decentralised SGD on Horovod and MPI: LASGD and Stochastic Gradient Push.

What a user's own loop needs is here, and imported when it is first used; so `import pushreduce` is quick and starts
nothing:

    init, rank, size, local_rank, mean   this process's place among the ranks
    allreduce, broadcast, barrier, ...   further collective calls, under Horovod's names
    DistributedOptimizer                 a torch optimizer whose step is an algorithm's
    integrations                         Lightning and Transformers

The rooms, lowest first; a room knows those above it in this list, and import-linter holds that (`pyproject.toml`):

    settings       reading, checking and saving settings (no torch, no MPI)
    communication  what an algorithm may ask of a cluster, and its two forms: real, and virtual in one process
    algorithms     the catalogue; one folder an algorithm: page, settings, oracle, time line
    workloads      the catalogue; one folder a kind of workload: data, model, loss, what is measured
    training       the loop and what surrounds it: schedule, evaluation, checkpoints, records, views
    simulation     calibration, prediction, and the oracle along a recorded run
    integrations   other people's loops and trainers
    programs       what `scripts/` and `src/train.py` start

`_compat` keeps the import paths and the stored runs of earlier releases working.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from pushreduce._compat import importer as _importer

if TYPE_CHECKING:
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
    from pushreduce.integrations.optimizer import DistributedOptimizer
    from pushreduce.integrations.process import init, local_rank, local_size, mean, rank, size

__all__ = [
    "Average",
    "DistributedOptimizer",
    "Max",
    "Min",
    "Product",
    "Sum",
    "allgather",
    "allgather_object",
    "allreduce",
    "barrier",
    "broadcast",
    "broadcast_object",
    "broadcast_optimizer_state",
    "broadcast_parameters",
    "init",
    "local_rank",
    "local_size",
    "mean",
    "rank",
    "size",
]

_importer.install()


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    modules = (
        import_module(f"pushreduce.integrations.{each}") for each in ("process", "optimizer", "horovod_style")
    )
    value = next(getattr(module, name) for module in modules if hasattr(module, name))
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
