"""Gives Lightning's `Trainer` a strategy with which the hosts run its job of one device."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pushreduce import patches
from pushreduce.algorithms import AUTO
from pushreduce.communication.runtime.agent import client


def install() -> None:
    patches.install("lightning.pytorch.trainer.trainer:Trainer.__init__", _with_strategy)


def _with_strategy(original: Callable[..., None], self: Any, *arguments: Any, **keywords: Any) -> None:
    # The script may be importing these modules itself when this one is loaded.
    from pushreduce.integrations.attached.lightning_strategy import EveryHostSaves
    from pushreduce.integrations.lightning import PushReduceStrategy

    if not isinstance(keywords.get("strategy"), PushReduceStrategy):
        client().is_attached = True
        given = client().assignment
        keywords["strategy"] = EveryHostSaves(
            algorithm=given.algorithm or AUTO, divide_batches=True, **given.settings
        )
        # Each host validates on all data, because a script for one device does not reduce its metrics.
        keywords["use_distributed_sampler"] = False
    original(self, *arguments, **keywords)
