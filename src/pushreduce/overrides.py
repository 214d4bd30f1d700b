"""Temporary changes to the attributes of another library's object.

Unlike a subclass's methods, these changes also take effect if a script has assigned a method to the object itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any


@contextmanager
def overriding(owner: object, **values: object) -> Iterator[None]:
    """Returns a context in which the named attributes of `owner` have these values."""
    with ExitStack() as stack:
        for name, value in values.items():
            if name in vars(owner):
                stack.callback(setattr, owner, name, vars(owner)[name])
            else:  # Deleting the object's attribute uncovers that of its class again, if there is one.
                stack.callback(delattr, owner, name)
            setattr(owner, name, value)
        yield


def wrapping(owner: object, **wrappers: Callable[..., Any]) -> AbstractContextManager[None]:
    """Returns a context in which calls of the named methods go to `wrapper(original, *arguments)`."""
    methods = {name: partial(wrapper, getattr(owner, name)) for name, wrapper in wrappers.items()}
    return overriding(owner, **methods)
