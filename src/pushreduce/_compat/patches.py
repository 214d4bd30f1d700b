"""Applies the tables of `changed_calls.py` to the classes and functions of a module that has just been imported."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial, reduce, wraps
from importlib import import_module
from types import FunctionType, ModuleType
from typing import Any, TypeVar

from pushreduce._compat.changed_calls import (
    CALLED_IN_STEPS,
    INTERCEPTED_CALLS,
    OLD_ATTRIBUTES,
    OLD_SIGNATURES,
    RENAMED_ARGUMENTS,
)

T = TypeVar("T")
Function = Callable[..., Any]

PATCHED_MODULES = {
    target.partition(":")[0]
    for table in (OLD_ATTRIBUTES, OLD_SIGNATURES, RENAMED_ARGUMENTS, INTERCEPTED_CALLS)
    for target in table
}
_postponed: list[Callable[[], None]] | None = []
"""The patches for `CALLED_IN_STEPS`. It is None once the program is known to be an old one."""


def absolute_name(path: str) -> str:
    """Returns the importable name of a module in the tables.

    Raises:
        ImportError: if the module belongs to `experiments`, and pushreduce was not installed from a checkout.
    """
    if path.partition(".")[0] != "experiments":
        return f"pushreduce.{path}"
    checkout = os.path.realpath(os.path.join(os.path.dirname(__file__), "..", "..", ".."))
    if not os.path.isdir(os.path.join(checkout, "experiments", "harness")):
        raise ImportError(
            f"{path} is not part of the wheel: install a checkout of pushreduce with pip install -e"
        )
    if checkout not in sys.path:
        sys.path.append(checkout)
    return path


def load_module(path: str) -> ModuleType:
    """Imports a module that the tables name."""
    return import_module(absolute_name(path))


def resolve(target: str) -> Any:
    """Returns the object that "module:name" refers to."""
    module, _, name = target.partition(":")
    return reduce(getattr, name.split("."), load_module(module))


def resolve_adapter(adapter: str) -> Any:
    """Returns the object that "module:name" refers to in the package `adapters`."""
    return resolve(f"_compat.adapters.{adapter}")


def apply(module: ModuleType) -> None:
    """Applies all table entries that refer to `module`."""
    for _, owner, name, source in _entries(OLD_ATTRIBUTES, module):
        setattr(owner, name, OldAttribute(source))
        if ":" not in source and isinstance(vars(owner).get(source), FunctionType):
            _forward_overrides(owner, name, source)
    tables: list[tuple[Mapping[str, Any], Callable[[Function, Any], Function]]] = [
        (INTERCEPTED_CALLS, _intercepted),
        (OLD_SIGNATURES, _with_old_signature),
        (RENAMED_ARGUMENTS, _with_old_keywords),
    ]
    for table, wrapper in tables:
        for target, owner, name, entry in _entries(table, module):
            if target in CALLED_IN_STEPS and _postponed is not None:
                _postponed.append(partial(_wrap, owner, name, wrapper, entry))
            else:
                _wrap(owner, name, wrapper, entry)


def note_old_program() -> None:
    """Applies the patches that a program with today's names is spared."""
    global _postponed
    patches = _postponed or []
    _postponed = None
    for patch in patches:
        patch()


def _entries[T](table: Mapping[str, T], module: ModuleType) -> Iterator[tuple[str, Any, str, T]]:
    """Yields the key, the class or module, the attribute's name and the table's value for each entry of `module`."""
    for target, value in table.items():
        path, _, qualified_name = target.partition(":")
        if f"pushreduce.{path}" == module.__name__:
            *classes, name = qualified_name.split(".")
            yield target, reduce(getattr, classes, module), name, value


def _wrap[T](owner: Any, name: str, wrapper: Callable[[Function, T], Function], entry: T) -> None:
    member = vars(owner)[name]
    if isinstance(member, classmethod | staticmethod):
        setattr(owner, name, type(member)(wrapper(member.__func__, entry)))
    else:
        setattr(owner, name, wrapper(member, entry))


class OldAttribute:
    """An old attribute or method, which can be used on an instance or on the class.

    Args:
        source: its new name, or the "module:name" of an adapter that is a property or a method.
    """

    def __init__(self, source: str) -> None:
        self.source = source

    def member_of(self, owner: type) -> Any:
        """Returns the function, property or value behind the old name, or None for an attribute of instances."""
        if ":" in self.source:
            return resolve_adapter(self.source)
        # Forwarded overrides are skipped, so that `super().old_name()` does not call itself.
        members = (vars(base)[self.source] for base in owner.__mro__ if self.source in vars(base))
        return next((member for member in members if not hasattr(member, "forwards_to")), None)

    def __get__(self, instance: object, owner: type) -> Any:
        member = self.member_of(owner)
        if hasattr(member, "__get__"):
            return member.__get__(instance, owner)
        return getattr(owner, self.source, self) if instance is None else getattr(instance, self.source)

    def __set__(self, instance: object, value: Any) -> None:
        if ":" in self.source:
            resolve_adapter(self.source).__set__(instance, value)
        else:
            setattr(instance, self.source, value)


def _forward_overrides(owner: Any, old: str, new: str) -> None:
    """Makes a subclass that overrides a method under its old name override the renamed method."""
    previous = vars(owner).get("__init_subclass__")

    def init_subclass(cls: type, **options: Any) -> None:
        initialise = previous.__get__(None, cls) if previous else super(owner, cls).__init_subclass__
        initialise(**options)
        # The override may also come from a mixin.
        nearest = next(base for base in cls.__mro__ if old in vars(base) or new in vars(base))
        if new not in vars(nearest):

            def forward(self: object, *args: Any, **kwargs: Any) -> Any:
                return getattr(self, old)(*args, **kwargs)

            vars(forward)["forwards_to"] = old
            setattr(cls, new, forward)

    owner.__init_subclass__ = classmethod(init_subclass)


def _intercepted(current: Function, adapter: str) -> Function:
    @wraps(current)
    def call(*args: Any, **kwargs: Any) -> Any:
        return resolve_adapter(adapter)(current, *args, **kwargs)

    return call


def _with_old_signature(current: Function, adapter: str) -> Function:
    @wraps(current)
    def call(*args: Any, **kwargs: Any) -> Any:
        # Some of these functions run in every step, so the signatures are inspected only after a call has failed.
        try:
            return current(*args, **kwargs)
        except TypeError:
            if _accepts(current, args, kwargs):
                raise
            if not _accepts(resolve_adapter(adapter), (current, *args), kwargs):
                raise
        note_old_program()
        return resolve_adapter(adapter)(current, *args, **kwargs)

    return call


def _with_old_keywords(current: Function, new_names: Mapping[str, str]) -> Function:
    @wraps(current)
    def call(*args: Any, **kwargs: Any) -> Any:
        for old in new_names.keys() & kwargs.keys():
            # `dataclasses.replace` passes every current field in addition to the changed ones.
            if new_names[old] in kwargs and not (args and hasattr(args[0], "__dataclass_fields__")):
                raise TypeError(f"{old} is the old name of the argument {new_names[old]}: pass only one")
            kwargs[new_names[old]] = kwargs.pop(old)
        return current(*args, **kwargs)

    return call


def _accepts(function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    from inspect import signature  # Importing it would double the time of `import pushreduce`.

    try:
        signature(function).bind(*args, **kwargs)
    except TypeError:
        return False
    return True
