"""The registry of workloads. A workload is a family of data sets together with the models that are trained on them.

`build_workload` is the entry point. Importing this package is cheap, because data sets and models are imported only
when they are needed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from pushreduce.settings.spelling import is_choice, is_python_file
from pushreduce.workloads import fine_tuning, images, language, own, translation
from pushreduce.workloads.own import files
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.workload_spec import WorkloadSpec

if TYPE_CHECKING:
    from pushreduce.workloads.interface import Workload

_SPECS: dict[str, WorkloadSpec] = {}


def register(spec: WorkloadSpec) -> None:
    """Registers a workload, so that its data sets can be selected by name anywhere in this process.

    Raises:
        ValueError: A registered workload has the same name or one of the same data sets.
    """
    for other in _SPECS.values():
        if other.name == spec.name or set(other.datasets) & set(spec.datasets):
            raise ValueError(
                f"workload {spec.name}: its name or one of its data sets is registered already; rename it"
            )
    _SPECS[spec.name] = spec


register(images.SPEC)
register(language.SPEC)
register(translation.SPEC)
register(fine_tuning.SPEC)
register(own.SPEC)


def specs() -> dict[str, WorkloadSpec]:
    """Returns all registered workloads by name, in the order of registration."""
    return dict(_SPECS)


def spec(dataset: str) -> WorkloadSpec:
    """Returns the spec of the workload that a data set belongs to.

    Raises:
        ValueError: No workload has a data set of this name.
    """
    for candidate in _SPECS.values():
        if is_choice(dataset, candidate.datasets):
            return candidate
    known = ", ".join(name for candidate in _SPECS.values() for name in candidate.datasets)
    raise ValueError(f"no data set is named {dataset}: choose one of {known}")


def resolve(settings: DataSettings) -> DataSettings:
    """Returns the settings with a default if no model is given: that of the data set's file, or of its workload.

    Raises:
        ValueError: The settings name a file that the user has not named, or that cannot be loaded.
    """
    files.refuse_unnamed(settings)
    if settings.model is not None:
        return settings
    if is_python_file(settings.dataset) and hasattr(files.module_of(settings.dataset), "build_model"):
        return replace(settings, model=settings.dataset)
    return replace(settings, model=spec(settings.dataset).default_model)


def build_workload(
    settings: DataSettings,
    own_settings: Any = None,
    *,
    seed: int,
    rank: int,
    size: int,
    worker_of_rank: Sequence[int] | None = None,
) -> Workload:
    """Opens the data set and returns the workload of one rank.

    The call does not communicate. The ranks agree on the partition because each computes it from the same settings and
    the same seed.

    Args:
        own_settings: The workload's own settings section. If it is None, the defaults are used.
        seed: A non-negative seed for the partition and for the order and augmentation of the training samples. It does
            not affect the split of the validation set.
        rank: The rank whose shard is returned, out of `size` ranks.
        worker_of_rank: The worker that each rank belongs to, which only a user's file may need. By default, each rank
            is a worker.

    Raises:
        ValueError: The data set is missing, empty or damaged, the model is unknown, there are fewer samples than ranks,
            an explicit batch size exceeds the smallest shard, or the shard settings are invalid. The message is one
            line and includes the remedy.
    """
    return workload_of_rank(settings, own_settings, seed=seed, size=size, worker_of_rank=worker_of_rank)(rank)


def workload_of_rank(
    settings: DataSettings,
    own_settings: Any = None,
    *,
    seed: int,
    size: int,
    worker_of_rank: Sequence[int] | None = None,
) -> Callable[[int], Workload]:
    """Returns a function that builds the workload of any rank, for processes that run several ranks.

    Unlike repeated calls of `build_workload`, this opens and partitions the data set only once. The returned function
    keeps the whole data set in memory, whereas each rank's workload holds only its own shard.

    Raises:
        ValueError: For the same reasons as `build_workload`.
    """
    workload_spec = spec(settings.dataset)
    if own_settings is None and workload_spec.settings is not None:
        own_settings = workload_spec.settings()
    if is_python_file(settings.model):
        workload_spec = own.SPEC
    builder: Callable[..., Callable[[int], Workload]] = workload_spec.load_builder()
    if workload_spec is own.SPEC:
        builder = partial(builder, worker_of_rank=worker_of_rank or range(size))
    return builder(resolve(settings), own_settings, seed=seed, size=size)
