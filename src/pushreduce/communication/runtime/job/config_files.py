"""Reads configuration files for the hosts to compare, and finds those that a script opens without being given them."""

from __future__ import annotations

import json
import os
import re
import time
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path

from pushreduce.communication.runtime import audit_events
from pushreduce.communication.runtime.job import fingerprints
from pushreduce.communication.runtime.job.job_facts import FILE

MAX_BYTES = 1 << 20
"""The size above which a file is taken for data, and not for a configuration file."""
_SUFFIXES = (".yaml", ".yml", ".toml", ".json")
_NOT_A_CONFIG = re.compile(
    r"(^|/)(\.|(mlruns|lightning_logs|wandb)/)|-packages/|pyproject\.toml$|^(?!.*(conf|setting|param)).*\.json$"
)
"""Matches the relative paths of tools' files, and of JSON files whose names do not tell them from data or results."""
WEIGHT_SUFFIXES = (".safetensors", ".pt", ".pth", ".ckpt", ".bin")

_opened: set[str] = set()
"""The absolute paths of the files with one of the `_SUFFIXES` that this process has tried to open."""
_directory = Path.cwd()
"""The directory in which the job has started. A script may leave it, as one with Hydra does."""
_started_at = time.time()


def watch() -> None:
    """Notes the files that this process opens from now on."""
    audit_events.handle({"open": _on_open})


def _on_open(path: object, *_: object) -> None:
    if isinstance(path, str | Path) and str(path).endswith(_SUFFIXES):
        _opened.add(os.path.abspath(path))


def facts() -> dict[str, str]:
    """Returns the fingerprint of each configuration file in the job's directory that this process has opened."""
    return {
        FILE + ascii(path.relative_to(_directory).as_posix())[1:-1]: fingerprints.of_values(
            values_in(path.name, path.read_bytes())
        )
        for path in map(Path, sorted(_opened))
        if _is_config(path)
    }


def _is_config(path: Path) -> bool:
    """Returns whether a file is the user's configuration, and not something that a job or a library has written."""
    if not (path.is_relative_to(_directory) and path.is_file()):
        return False
    status = path.stat()
    is_with_saved_model = path.parent != _directory and any(
        name.endswith(WEIGHT_SUFFIXES) for name in os.listdir(path.parent)
    )
    return not (
        _NOT_A_CONFIG.search(path.relative_to(_directory).as_posix())
        or status.st_size > MAX_BYTES
        or status.st_mtime > _started_at
        or is_with_saved_model
    )


def values_in(name: str, content: bytes) -> list[tuple[str, object]]:
    """Returns the values in a file of YAML, TOML or JSON, under names such as `optimizer.lr`.

    A JSON file that is not one object holds data, and so has none. Any other file that cannot be parsed, such as a
    template, has its words as values.
    """
    import yaml  # Every Python process of a job imports this module, and few need that one.

    try:
        if name.endswith(".json"):
            tree = json.loads(content)
            return list(_flattened("", tree)) if isinstance(tree, Mapping) else []
        if name.endswith(".toml"):
            return list(_flattened("", tomllib.loads(content.decode())))
        # This loader builds only texts, lists and dictionaries, and so accepts the tags of any library.
        return list(_flattened("", list(yaml.load_all(content, Loader=yaml.BaseLoader))))
    except ValueError, yaml.YAMLError:
        return [] if name.endswith(".json") else [("", word) for word in content.decode("latin-1").split()]


def _flattened(name: str, value: object) -> Iterator[tuple[str, object]]:
    if isinstance(value, Mapping):
        for key in sorted(value):
            yield from _flattened(f"{name}.{key}", value[key])
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _flattened(f"{name}[{index}]", item)
    else:
        yield name, value
