"""LoRA layers whose `eval()` adds the adapter to the frozen weight, and whose `train()` subtracts it again."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn

from pushreduce.communication.interface.remedies import remedy


@contextmanager
def unmerged(model: nn.Module, *, warns: bool = True) -> Iterator[None]:
    """Surrounds a change to the adapters. Otherwise `train()` would subtract another product than `eval()` added."""
    merged = [module for module in model.modules() if getattr(module, "merged", False) is True]
    evaluating = [module for module in merged if not module.training]
    for module in evaluating:
        module.train()
    if warns and any(
        module.merged and any(p.requires_grad for p in module.parameters()) for module in merged
    ):
        warnings.warn(
            "adapters are merged while the ranks average them, so unmerging will not restore the frozen weights: "
            + remedy("merge and unmerge them inside consensus()"),
            stacklevel=1,
        )
    yield
    for module in evaluating:
        module.eval()
