"""Turns an absolute path in another host's working directory into the one in this host's.

Trainers tell their ranks where the checkpoints are, and note that in each checkpoint. On one disk, all ranks take such
a path for their own, whereas each host may have the shared directory at another place.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import PosixPath
from typing import Any

from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.launch import has_agent

_MAX_DEPTH = 4


def as_here(value: Any) -> Any:
    """Returns a path as this host names it. Plain lists and dictionaries are changed in place, and nothing else is."""
    directories = client().assignment.directories if has_agent() else ()
    if len(set(directories)) <= 1:
        return value
    # One host's directory may be below another's, so the longest that matches counts.
    return _moved(value, directories[0], sorted(set(directories), key=len, reverse=True), _MAX_DEPTH)


def broadcast_objects(
    original: Callable[..., Any], object_list: list[Any], *arguments: Any, **keywords: Any
) -> Any:
    result = original(object_list, *arguments, **keywords)
    as_here(object_list)
    return result


def _moved(value: Any, own: str, directories: list[str], depth: int) -> Any:
    if type(value) in (str, PosixPath):
        directory = next((each for each in directories if f"{value}/".startswith(f"{each}/")), own)
        if directory != own:
            moved = own + str(value).removeprefix(directory)
            # Both hosts may have their data at the same place, which is inside the directory on only one of them.
            if os.path.exists(moved) or not os.path.exists(value):
                return type(value)(moved)
    elif type(value) is list and depth:
        for index, item in enumerate(value):
            value[index] = _moved(item, own, directories, depth - 1)
    elif type(value) is dict and depth:
        for key, item in value.items():
            value[key] = _moved(item, own, directories, depth - 1)
        keys = [_moved(key, own, directories, 0) for key in value]
        if keys != list(value):  # A changed key must keep its position.
            items = list(zip(keys, value.values(), strict=True))
            value.clear()
            value.update(items)
    return value
