"""The cross-entropy of any classifier, be its classes those of images or tokens."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional


def cross_entropy(logits: Tensor, targets: Tensor, **options: object) -> Tensor:
    """torch's, with its options, in float32 at least."""
    return functional.cross_entropy(at_least_float32(logits), targets, **options)  # type: ignore[arg-type]


def at_least_float32(logits: Tensor) -> Tensor:
    """For sums of what comes of them: in bfloat16 that of a few hundred losses would lose whole units."""
    return logits.to(torch.promote_types(logits.dtype, torch.float32))
