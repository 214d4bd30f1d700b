"""Batch augmentation that mixes pairs of images: mixup (Zhang et al. 2018) and CutMix (Yun et al. 2019).

The module imports torchvision, so it is imported only when mixing is enabled.
"""

from __future__ import annotations

from torchvision.transforms import v2

from pushreduce.workloads.batches import Batch, Loaded, Request, Source
from pushreduce.workloads.images.dataset import seeded_transforms

_MIXING_WORD = 3
"""The index of the random number of a batch's first sample that seeds the mixing. Per-image augmentation uses the rest.
"""


class MixedImages:
    """A `Source` that applies mixup or CutMix to the batches of another source, with one mixing ratio per batch.

    The targets become class probabilities, float32 [batch, num_classes]. An image's partner comes from the same batch
    and therefore depends on the batch size. The random draws depend only on seed, rank and position, as all others do.

    Args:
        source: A source of float32 images [batch, C, H, W] and int64 labels [batch].
        num_classes: The number of classes in the data set.
        mixup_alpha: Both parameters of the Beta distribution of the mixup ratio. 0 disables mixup.
        cutmix_alpha: The same for CutMix's area ratio. If both are enabled, each is applied to half of the batches.
    """

    def __init__(self, source: Source, num_classes: int, *, mixup_alpha: float, cutmix_alpha: float) -> None:
        self._source = source
        kinds = ((v2.MixUp, mixup_alpha), (v2.CutMix, cutmix_alpha))
        self._mix = v2.RandomChoice(
            [kind(alpha=alpha, num_classes=num_classes) for kind, alpha in kinds if alpha > 0]
        )

    def __len__(self) -> int:
        return len(self._source)

    def __getitem__(self, request: Request) -> Loaded:
        # Validation batches are never mixed, because they are scored by their labels.
        assert request.words is not None
        loaded = self._source[request]
        if loaded.error is not None:
            return loaded
        with seeded_transforms(request.words[0, _MIXING_WORD]):
            return loaded._replace(batch=Batch(*self._mix(loaded.batch.inputs, loaded.batch.targets)))
