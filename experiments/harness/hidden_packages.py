"""Hides imported packages until a program imports one of them, so that its import hooks run as after a cold start.

pushreduce patches a library when a script imports it, and leaves alone those that the script does not use. A fork of
the server in `warm_start.py` would otherwise seem to use all of them from its first line.
"""

from __future__ import annotations

import copy
import importlib
import os
import sys
from collections.abc import Collection, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from experiments.harness.warm_client import COLD, read_by_trainers


class _Borrowed(NamedTuple):
    """A function that a hidden module has imported by name from a visible one."""

    namespace: dict[str, Any]
    name: str
    source: ModuleType
    function: FunctionType


class HiddenPackages:
    """An entry of `sys.meta_path`. Creating it takes the packages' modules out of `sys.modules`."""

    def __init__(self, packages: Collection[str]) -> None:
        self._variables = read_by_trainers(os.environ)
        names = [name for name in sys.modules if name.partition(".")[0] in packages]
        self._modules = {name: sys.modules.pop(name) for name in names}
        self._borrowed = [each for module in self._modules.values() for each in _borrowed_by(module)]
        self._is_revealed = False
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: Sequence[str] | None, _target: object = None) -> ModuleSpec | None:
        spec: ModuleSpec | None = getattr(self._modules.get(name), "__spec__", None)
        if spec is None:
            return None
        if path is None and getattr(PathFinder.find_spec(name), "origin", None) != spec.origin:
            return None  # The program has a module of its own with this name.
        spec = copy.copy(spec)
        spec.loader = _Loader(self, self._modules[name])  # type: ignore[assignment]
        return spec

    def reveal(self, imported: str) -> None:
        """Puts all modules back, and lets the import hooks see each, apart from the one that is being imported."""
        if self._is_revealed:
            return
        self._is_revealed = True
        if read_by_trainers(os.environ) != self._variables:
            raise RuntimeError(f"a warm start has imported {imported} with other variables: set {COLD}")
        taken = {name for name in self._modules if "." not in name and name in sys.modules} - {imported}
        modules = {name: each for name, each in self._modules.items() if name.partition(".")[0] not in taken}
        sys.modules.update(modules)
        for name, module in modules.items():
            if name != imported and getattr(module, "__spec__", None) is not None:
                self._import_again(name)
        # In a cold start, these modules would have imported the patched functions.
        for namespace, name, source, function in self._borrowed:
            if namespace[name] is function:
                namespace[name] = vars(source)[function.__name__]
        sys.meta_path.remove(self)

    def _import_again(self, name: str) -> None:
        parent, _, child = name.rpartition(".")
        # An import binds the module in its parent, which may have a function of that name.
        attributes = vars(sys.modules[parent]) if parent else {}
        before = {child: attributes[child]} if child in attributes else {}
        del sys.modules[name]
        importlib.import_module(name)
        attributes.update(before)


class _Loader:
    """Loads a module that has already been executed."""

    def __init__(self, packages: HiddenPackages, module: ModuleType) -> None:
        self._packages = packages
        self._module = module
        self._spec = module.__spec__

    def create_module(self, _spec: ModuleSpec) -> ModuleType:
        return self._module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._spec
        self._packages.reveal(module.__name__)


def _borrowed_by(module: ModuleType) -> list[_Borrowed]:
    return [
        _Borrowed(vars(module), name, source, value)
        for name, value in vars(module).items()
        if type(value) is FunctionType
        and (source := sys.modules.get(value.__module__)) is not None
        and vars(source).get(value.__name__) is value
    ]
