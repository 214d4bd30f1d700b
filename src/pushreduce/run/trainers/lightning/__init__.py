"""Runs a Lightning script for one device on all hosts. Its `Trainer` sees only its own process.

The steps themselves are those of `integrations/lightning_steps`.

| Module | Subject |
| --- | --- |
| `strategy` | Connects the hosts, and replaces the script's strategy |
| `facts` | What the hosts compare before the first step |
| `fit` | Keeps the hosts' data and decisions the same between the steps |
| `files` | Which process writes checkpoints and logs |
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from pushreduce import patches
from pushreduce.integrations.lightning_steps.package import Package
from pushreduce.run.trainers.lightning import files

_attached: set[str] = set()
"""The names of Lightning's packages that have been patched."""


def install() -> None:
    """Attaches to each of Lightning's packages that has been imported since the last call."""
    for name in ("lightning.pytorch", "pytorch_lightning"):
        # A package may still be in the middle of its import, whose end calls this function again.
        if name not in _attached and hasattr(sys.modules.get(name), "Trainer"):
            _attached.add(name)
            package = Package(name)
            patches.install(f"{name}.trainer.trainer:Trainer.__init__", partial(_with_strategy, package))
            patches.install(f"{name}.trainer.trainer:Trainer._run", _run)
            files.allow_muting_loggers(package)


def _with_strategy(package: Package, original: Callable[..., None], self: Any, **keywords: Any) -> None:
    """Wraps `Trainer.__init__`, and replaces the script's strategy unless that is one of pushreduce's.

    The new strategy trains with the other hosts, while the trainer (`self`) sees one device.
    """
    # These imports are late because this module may be loaded while the script is still importing those modules.
    from pushreduce.integrations.lightning_consensus import ConsensusStrategy
    from pushreduce.run.trainers.lightning.strategy import strategy_for

    if not isinstance(keywords.get("strategy"), ConsensusStrategy):
        keywords["strategy"] = strategy_for(package)
    original(self, **keywords)


def _run(original: Callable[..., Any], self: Any, *arguments: Any, **keywords: Any) -> Any:
    """Wraps the method in which `fit`, `validate`, `test` and `predict` do their work.

    If `_with_strategy` has replaced the strategy, the call runs in its context, which connects the hosts. A
    script that has chosen a strategy of pushreduce itself gets the unchanged method.
    """
    from pushreduce.run.trainers.lightning.strategy import UnawareStrategy

    if not isinstance(self.strategy, UnawareStrategy):
        return original(self, *arguments, **keywords)
    with self.strategy.running(self):
        return original(self, *arguments, **keywords)
