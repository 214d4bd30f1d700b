"""Reads the settings of any model: its configuration if it has one, and its layers' classes and plain attributes.

The hosts compare these settings before they train. Whatever may differ between hosts without harm is therefore left
out, such as paths, devices and times. So are secrets.
"""

from __future__ import annotations

import dataclasses
import inspect
import os
import re
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from enum import Enum
from numbers import Real
from types import SimpleNamespace
from typing import Any

from torch import nn

from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.communication.runtime.host_facts import digest
from pushreduce.communication.runtime.job.own_code import is_own_class

_Settings = Iterator[tuple[str, str]]
"""Pairs of a setting's name and the text of its value."""

_HOST_SPECIFIC_NAME = re.compile(
    r"(^|_)(dirs?|directory|folder|path|file|root|workers|threads|devices?|gpus?|host|hostname|pid|rank|version|cache"
    r"|dtype|checkpointing|flash|inplace|timestamp)(_|$)|^(training|architectures|run_name|is_(main|master).*)$"
    r"|(^|_)(time|process|process_index)$"
)
"""Matches the names that are left out because they describe the machine, its libraries or a way to save memory.

"rank" also matches the rank of a low-rank layer, but a difference in that shows in the weights' shapes.
"""
_SECRET_NAME = re.compile("token|key|secret|password|auth|credential")
"""Matches the names whose values are left out if they are strings. A number such as `max_tokens` is kept."""
_PATH_OR_DEVICE = re.compile(r"[/\\]|^(cpu|cuda|mps)(:\d+)?$")
_VERSION_SPECIFIC_NAME = re.compile(r"(^|\.)(head_dim|tie_word_embeddings|[be]os_token_id)$|\.model_type$")
"""Matches the entries that are left out because Transformers 4 and 5 fill them in differently.

They either show in the weights' shapes, or do not affect the weights.
"""
_ADAPTER_OPTIONS = ("r", "lora_alpha", "lora_dropout", "use_rslora")
"""The names of the options of PEFT's adapters that count as settings."""
_MAX_ENTRIES = 200
"""The size of the largest collection that is read. A larger one holds data, such as a vocabulary."""
_MAX_DEPTH = 4
_SECONDS_PER_DAY = 86_400
_MAX_TEXT_LENGTH = 80


def settings_of(model: nn.Module) -> dict[str, str]:
    """Returns the text of each setting by its name, such as `hidden_act` or `blocks.*.dropout.p`.

    A `*` stands for any index, so that one entry covers that setting in all repeated layers.
    """
    # Both map a setting's name to its text in each layer that has it.
    of_configs: defaultdict[str, list[str]] = defaultdict(list)
    of_layers: defaultdict[str, list[str]] = defaultdict(list)
    # These are the paths of the layers that have a Transformers configuration, which also describes their children.
    configured_prefixes: list[str] = []
    unsynchronised_tensors = rank_local_tensors(model)
    for path, layer in model.named_modules():
        prefix = f"{path}." if path else ""
        is_configured = prefix.startswith(tuple(configured_prefixes))
        if not is_configured and _is_config(config := vars(layer).get("config")):
            configured_prefixes.append(prefix)
            is_configured = True
            for name, text in _of_config(config, getattr(layer, "peft_config", {})):
                of_configs[_without_indices(prefix) + name].append(text)
        # A layer is left out if it has parameters that the ranks do not synchronise.
        if not any(parameter in unsynchronised_tensors for parameter in layer.parameters(recurse=False)):
            for name, text in _of_layer(layer, is_configured=is_configured):
                of_layers[_without_indices(prefix) + name].append(text)
    return {name: _summary(texts) for name, texts in (of_configs | of_layers).items()}


def _without_indices(prefix: str) -> str:
    """Returns a layer's path with `*` for each index, and without the `_orig_mod` of `torch.compile`."""
    return ".".join(
        "*" if component.isdigit() else component
        for component in prefix.split(".")
        if component != "_orig_mod"
    )


def _summary(texts: list[str]) -> str:
    """Returns one short text for the values that a setting has in several layers. A long one ends in a digest."""
    text = texts[0] if len(set(texts)) == 1 else ", ".join(texts)
    if len(text) <= _MAX_TEXT_LENGTH:
        return text
    return f"{text[: _MAX_TEXT_LENGTH // 2]}... (digest {digest(ascii(text).encode())[:8]})"


def _is_config(value: object) -> bool:
    """Returns whether the value is a configuration of Transformers, without importing that library."""
    return any(base.__module__ == "transformers.configuration_utils" for base in type(value).__mro__)


def _of_config(config: Any, adapters: Mapping[str, Any]) -> _Settings:
    """Yields the entries of a configuration of Transformers, as its version 5 spells them.

    Args:
        adapters: The model's PEFT configurations by their names. Some of their options are yielded too.
    """
    entries = config.to_dict()
    if "rope_theta" in entries:  # Version 5 has merged this entry and "rope_scaling" into "rope_parameters".
        rope = {**(entries.pop("rope_scaling", None) or {}), "rope_theta": entries.pop("rope_theta")}
        entries.setdefault("rope_parameters", rope)
    if entries.get("problem_type") is None:  # The first forward pass sets it.
        entries.pop("problem_type", None)
    yield from (
        (name, text)
        for name, text in _of_entries(entries, depth=0)
        if not _VERSION_SPECIFIC_NAME.search(name)
    )
    for adapter in adapters.values():
        yield from _of_entries({name: getattr(adapter, name, None) for name in _ADAPTER_OPTIONS}, depth=0)


def _of_layer(layer: nn.Module, *, is_configured: bool) -> _Settings:
    """Yields a layer's class and attributes, as far as they do not change with the version of a library.

    A layer of the user's own code or of `torch.nn` gives its class and its attributes. A layer of another
    library gives only its attributes, or nothing if `is_configured`.

    Args:
        is_configured: Whether the layer, or one that contains it, has a configuration of Transformers.
    """
    kind = type(layer)
    is_from_script = is_own_class(kind)
    if is_from_script or kind.__module__.startswith("torch.nn."):
        yield "class", kind.__name__
    elif is_configured:  # The configuration already describes this layer of a library.
        return
    attributes = dict(vars(layer))
    if "_hparams" in attributes:  # Lightning keeps the arguments of a module's constructor there.
        attributes["hparams"] = attributes["_hparams"]
    # Nested objects are read only in the script's own layers.
    yield from _of_entries(attributes, depth=0 if is_from_script else _MAX_DEPTH)


def _of_entries(entries: Mapping[Any, Any], depth: int) -> _Settings:
    """Yields the plain values among the entries, and those of nested objects under names such as `options.width`.

    Args:
        depth: How deeply these entries are nested. At `_MAX_DEPTH`, no further object is opened.
    """
    for key, value in entries.items():
        name = str(key)
        if name.startswith("_") or _HOST_SPECIFIC_NAME.search(name.lower()):
            continue
        if isinstance(value, str) and _SECRET_NAME.search(name.lower()):
            continue
        if (text := _text_of(value)) is not None:
            yield name, text
        elif depth < _MAX_DEPTH and len(inner := _entries_in(value)) <= _MAX_ENTRIES:
            yield from ((f"{name}.{inner_name}", text) for inner_name, text in _of_entries(inner, depth + 1))


def _entries_in(value: object) -> Mapping[Any, Any]:
    """Returns the entries of a mapping, a `SimpleNamespace` or an object of the script's own classes.

    Any other object has none. That includes argparse's `Namespace`: the hosts compare their command-line
    options separately, and may be allowed to differ in those.
    """
    if isinstance(value, Mapping):
        return value
    if isinstance(value, SimpleNamespace):
        return vars(value)
    if isinstance(value, type) or not is_own_class(type(value)):
        return {}
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return getattr(value, "__dict__", {})


def _text_of(value: object) -> str | None:
    """Returns the text of a plain value, or None for a path, a device, a timestamp or any other object.

    A number counts as a timestamp if it is within a day of `time.time()`, and a text if it contains today's date.
    """
    if isinstance(value, Enum):
        return _text_of(value.value)
    if isinstance(value, bool | None):
        return str(value)
    if isinstance(value, Real):
        is_clock_reading = abs(float(value) - time.time()) < _SECONDS_PER_DAY
        return None if is_clock_reading else f"{float(value):.12g}"
    if isinstance(value, str):
        has_date = time.strftime("%Y%m%d") in re.sub(r"\D", "", value)
        return None if has_date or _PATH_OR_DEVICE.search(value) or os.path.exists(value) else value
    if inspect.isfunction(value) or inspect.isbuiltin(value):
        return value.__name__
    if isinstance(value, tuple | list) and len(value) <= _MAX_ENTRIES:
        texts = [_text_of(item) for item in value]
        return None if None in texts else f"[{', '.join(map(str, texts))}]"
    return None
