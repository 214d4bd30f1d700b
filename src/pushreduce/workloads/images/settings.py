"""The settings that are specific to image data sets."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from pushreduce.settings.section import OnlyWith, Section


@dataclass(frozen=True)
class ImageSettings(Section):
    """Image settings (used only by the image data sets)."""

    image_size: int = 224
    """Side length in pixels of the training crop (imagefolder, webdataset) or of the generated images (synthetic)."""
    mixup_alpha: float = 0.0
    """Enable mixup, which blends pairs of training images in a ratio drawn from Beta(alpha, alpha). 0 disables it."""
    cutmix_alpha: float = 0.0
    """Enable CutMix, which pastes a patch of another image into each training image. The patch's share of the area is
    drawn from Beta(alpha, alpha). 0 disables it. Together with --mixup-alpha, each batch gets one of the two at random.
    """
    num_synthetic_samples: int = 8192
    """Number of training images in the synthetic data set. The validation set has a quarter as many."""
    num_synthetic_classes: int = 10
    """Number of classes in the synthetic data set."""

    INTERVALS: ClassVar[dict[str, str]] = {
        "image_size": "[1, inf)",
        "mixup_alpha": "[0, inf)",
        "cutmix_alpha": "[0, inf)",
        "num_synthetic_samples": "[4, inf)",
        "num_synthetic_classes": "[2, inf)",
    }
    ONLY_WITH = (
        OnlyWith(("image_size",), "dataset", ("imagefolder", "webdataset", "synthetic")),
        OnlyWith(("num_synthetic_samples", "num_synthetic_classes"), "dataset", ("synthetic",)),
    )
