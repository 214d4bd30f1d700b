"""The catalogue of workloads, what is trained on what: one line a kind. `build_workload` is the way in.

Importing it costs nothing: data sets and models are imported when they are asked for.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from pushreduce.workloads import images, language, translation
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.workload_spec import WorkloadSpec

if TYPE_CHECKING:
    from pushreduce.workloads.interface import Workload

_SPECS: dict[str, WorkloadSpec] = {}


def register(spec: WorkloadSpec) -> None:
    """Makes a workload known by its data sets' names to all programs of this process.

    Raises:
        ValueError: another one has its name, or one of its data sets.
    """
    for other in _SPECS.values():
        if other.name == spec.name or set(other.datasets) & set(spec.datasets):
            raise ValueError(f"workload {spec.name}: its name or a data set of it is registered already")
    _SPECS[spec.name] = spec


register(images.SPEC)
register(language.SPEC)
register(translation.SPEC)


def specs() -> dict[str, WorkloadSpec]:
    """All registered workloads by name, in order."""
    return dict(_SPECS)


def spec(dataset: str) -> WorkloadSpec:
    """The workload that a data set belongs to.

    Raises:
        ValueError: there is no such data set.
    """
    for each in _SPECS.values():
        if dataset in each.datasets:
            return each
    known = ", ".join(name for each in _SPECS.values() for name in each.datasets)
    raise ValueError(f"no data set is named {dataset}: known are {known}")


def resolve(settings: DataSettings) -> DataSettings:
    """With the data set's own model where none is given."""
    if settings.model is not None:
        return settings
    return replace(settings, model=spec(settings.dataset).default_model)


def build_workload(
    settings: DataSettings, own_settings: Any = None, *, seed: int, rank: int, size: int
) -> Workload:
    """This rank's share of the data set. Local: ranks agree by computing the same from settings and seed.

    Args:
        own_settings: the workload's own section; None: its defaults.
        seed: deals the shards and orders and augments the samples; not the validation set; not below 0.
        rank: of `size` ranks.

    Raises:
        ValueError: one line with the remedy: missing, empty or damaged data set; unknown model; fewer samples than
            ranks; an explicit batch larger than the smallest shard; shard settings that do not fit.
    """
    return workload_of_rank(settings, own_settings, seed=seed, size=size)(rank)


def workload_of_rank(
    settings: DataSettings, own_settings: Any = None, *, seed: int, size: int
) -> Callable[[int], Workload]:
    """`build_workload` for several ranks of one process: the data set is opened, and its samples dealt, only once.

    The data set stays in memory, whole, as long as what is returned does; a rank's workload holds its share only.

    Raises:
        ValueError: as `build_workload`.
    """
    of = spec(settings.dataset)
    if own_settings is None and of.settings is not None:
        own_settings = of.settings()
    deal: Callable[..., Callable[[int], Workload]] = of.load_builder()
    return deal(resolve(settings), own_settings, seed=seed, size=size)
