"""Migrates the content of a settings file, whether a run saved it or a user wrote it."""

from __future__ import annotations

from typing import Any

from pushreduce.compression.setting import compression_named
from pushreduce.settings.format_version import (
    FORMAT_KEY,
    Content,
    FormatError,
    Migrations,
    check_format,
    migrate,
)
from pushreduce.settings.spelling import meant_name

FORMER_SEQUENCE_LENGTH = 512
"""The default length of fine-tuning in earlier releases, which all their runs have saved."""
FORMER_MAX_LR_SCALING = 0.5
"""The default `max_lr_scaling` on the default data in earlier releases, which their runs have saved and keep."""

_MOVED_IN_FORMAT_2 = (
    ("wire_dtype", "sgp", "wire"),
    ("image_size", "data", "images"),
    ("num_synthetic_samples", "data", "images"),
    ("num_synthetic_classes", "data", "images"),
)
"""Each entry is a setting, its section in format 1, and its section in format 2."""


def migrate_settings(content: Any, source: object = "the file") -> Any:
    """Returns the settings in the current layout, without the format version.

    Content of the wrong type is returned as it is, because the caller's validation reports it.

    Raises:
        FormatError: the format is too new, or a setting appears in both its old and its new section.
    """
    if not isinstance(content, dict):
        return content
    is_format_1 = any(name in _section(content, old) for name, old, _ in _MOVED_IN_FORMAT_2)
    version = check_format(content, source, unversioned=1 if is_format_1 else 2)
    content = {key: value for key, value in content.items() if key != FORMAT_KEY}
    content = _without_unused_length(migrate(content, version, _MIGRATIONS))
    return _with_former_evaluations(_with_shared_graph(_without_wire_dtype(content)))


def _section(content: Content, name: str) -> Content:
    section = content.get(name)
    return section if isinstance(section, dict) else {}


def _without_unused_length(content: Content) -> Content:
    """Removes the former default length from a run that does not fine-tune, where it would be refused as unused."""
    dataset = meant_name(str(_section(content, "data").get("dataset", "fine-tuning")), ["fine-tuning"])
    section = _section(content, "fine_tuning")
    if dataset == "fine-tuning" or section.get("sequence_length") != FORMER_SEQUENCE_LENGTH:
        return content
    return content | {"fine_tuning": section | {"sequence_length": None}}


def _with_former_evaluations(content: Content) -> Content:
    """Keeps the drains of a file that a run of an earlier release has saved, so that its curves stay of one kind."""
    training = _section(content, "training")
    is_saved = "run_dir" in content and {"grace_seconds", "keep_checkpoints"} <= training.keys()
    return content | {"training": {"drain_to_evaluate": True} | training} if is_saved else content


def _with_shared_graph(content: Content) -> Content:
    """Moves the graph out of SGP's section, where every earlier run has saved it, if only as the default."""
    own = dict(_section(content, "sgp"))
    if "graph" not in own:
        return content
    graph = own.pop("graph")
    if graph == "exponential":
        return content | {"sgp": own}
    if _section(content, "topology").get("graph") is not None:
        raise FormatError("sgp.graph and topology.graph are the same setting: remove sgp.graph")
    return content | {"sgp": own, "topology": _section(content, "topology") | {"graph": graph}}


def with_former_graph(content: Content) -> Content:
    """Returns a run's settings with the default graph in the place where earlier releases had it."""
    return content | {"sgp": {"tau": content["sgp"]["tau"], "graph": "exponential"} | content["sgp"]}


def _without_wire_dtype(content: Content) -> Content:
    """Turns `wire_dtype`, which every run up to 0.8.0 has saved, into the `compression` that it stood for."""
    wire = dict(_section(content, "wire"))
    if "wire_dtype" not in wire:
        return content
    dtype = wire.pop("wire_dtype")
    if dtype == "full":
        return content | {"wire": wire}
    if compression_named(wire.get("compression") or dtype) != compression_named(dtype):
        raise FormatError(
            "wire.wire_dtype and wire.compression choose different formats: remove wire.wire_dtype"
        )
    return content | {"wire": wire | {"compression": dtype}}


def with_former_wire_dtype(content: Content, *, was_given: bool) -> Content:
    """Returns a run's settings with `wire_dtype`, which takes the place of `compression` if it `was_given`."""
    compression = content["wire"]["compression"]
    dtype, compression = (compression, None) if was_given else ("full", compression)
    return content | {"wire": {"wire_dtype": dtype, "compression": compression}}


def _from_format_1(content: Content) -> Content:
    content = {key: dict(value) if isinstance(value, dict) else value for key, value in content.items()}
    for name, old, new in _MOVED_IN_FORMAT_2:
        if name in _section(content, old) and isinstance(content.setdefault(new, {}), dict):
            if name in content[new]:
                raise FormatError(f"{old}.{name} and {new}.{name} are the same setting: remove {old}.{name}")
            content[new][name] = content[old].pop(name)
    # Format 1 always took gradients at the worker's own weights. The current default depends on the number of workers.
    if isinstance(content.setdefault("lasgd", {}), dict):
        content["lasgd"].setdefault("gradient_point", 1.0)
    return content


_MIGRATIONS: Migrations = {1: _from_format_1}
