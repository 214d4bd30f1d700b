"""`DataSettings` of commit fa42fe1, which included the settings of images."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import InitVar, dataclass, replace
from typing import Any

from pushreduce._compat.adapters.positional_order import positional_order
from pushreduce.workloads import settings as current_settings
from pushreduce.workloads.images import SPEC
from pushreduce.workloads.images.settings import ImageSettings

_IMAGE_SETTINGS = ("image_size", "num_synthetic_samples", "num_synthetic_classes")


@positional_order(
    "dataset data_dir download model batch_size_per_rank shards dirichlet_alpha shard_proportions "
    "num_loader_workers skip_corrupt image_size num_synthetic_samples num_synthetic_classes"
)
@dataclass(frozen=True)
class DataSettings(current_settings.DataSettings):
    """The data set, the model, and how the data is divided among the ranks."""

    model: str | None = "cnn"
    num_loader_workers: int | None = 0
    image_size: InitVar[int] = 224
    num_synthetic_samples: InitVar[int] = 8192
    num_synthetic_classes: InitVar[int] = 10

    def __post_init__(self, image_size: int, num_synthetic_samples: int, num_synthetic_classes: int) -> None:
        values = (image_size, num_synthetic_samples, num_synthetic_classes)
        vars(self).update(zip(_IMAGE_SETTINGS, values, strict=True))


def image_settings_of(
    data: current_settings.DataSettings, base: ImageSettings | None = None
) -> ImageSettings:
    """Returns `base`, or the defaults, with the image settings that `data` carries."""
    carried = {name: getattr(data, name) for name in _IMAGE_SETTINGS if hasattr(data, name)}
    return replace(base or ImageSettings(), **carried)


def workload_of_rank(
    current: Callable[..., Any],
    settings: current_settings.DataSettings,
    own_settings: Any = None,
    *,
    seed: int,
    size: int,
) -> Any:
    if own_settings is None and settings.dataset in SPEC.datasets:
        own_settings = image_settings_of(settings)
    return current(settings, own_settings, seed=seed, size=size)
