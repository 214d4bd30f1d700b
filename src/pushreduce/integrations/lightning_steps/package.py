"""Gives access to whichever of Lightning's two packages the script uses. The other one may not be installed."""

from __future__ import annotations

from collections.abc import Collection
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from lightning.pytorch import Trainer


class Package(NamedTuple):
    """`lightning.pytorch` or `pytorch_lightning`, which have the same modules with different classes."""

    name: str

    def module(self, path: str) -> Any:
        """Returns a module by its path in the package, such as "trainer.call"."""
        return import_module(f"{self.name}.{path}")

    def has_own_hook(self, trainer: Trainer, hook: str, also_of: Collection[str] = ()) -> bool:
        """Returns whether the script, and not Lightning, defines this hook for the module or for a callback.

        Args:
            also_of: Lightning's own modules whose hooks count too, by paths such as "callbacks.spike".
        """
        methods = (getattr(owner, hook, None) for owner in (trainer.lightning_module, *trainer.callbacks))
        # A hook that a class merely inherits from Lightning has one of Lightning's modules as its origin.
        origins = (getattr(method, "__module__", None) or "" for method in methods if method is not None)
        prefix = f"{self.name}."
        return any(
            not origin.startswith((prefix, "pushreduce.integrations."))
            or origin.removeprefix(prefix) in also_of
            for origin in origins
        )
