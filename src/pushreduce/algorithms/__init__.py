"""The registry of algorithms. Outside an algorithm's package and `auto/`, no other source file names it.

Importing the registry is cheap, because implementations, oracles and cost models are imported on demand.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from pushreduce.algorithms import (
    adpsgd,
    allreduce,
    dpsgd,
    easgd,
    lasgd,
    localsgd,
    parameter_server,
    pipesgd,
    plugins,
    powersgd,
    preduce,
    sgp,
)
from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.algorithms.base.spec import load as load
from pushreduce.settings import user_file
from pushreduce.settings.section import SettingsError
from pushreduce.settings.spelling import is_python_file, meant_name

_log = logging.getLogger(__name__)
_SPECS: dict[str, AlgorithmSpec] = {}
_FILES: dict[str, str] = {}
DEFAULT = lasgd.SPEC.name
"""The name of the default algorithm."""
WITH_FORECAST = pipesgd.SPEC.name
"""The name of the algorithm that has the setting `forecast`."""
AUTO = "auto"
"""The name of all-reduce SGD in as many bits as the link has time for."""
FORECAST = "forecast"
"""The name of pipelined SGD with a forecast, in bits that are chosen once."""
STREAMING = "streaming"
"""The name of streaming Local SGD, with a period and bits that are chosen once."""
SELF_CHOOSING = (AUTO, FORECAST, STREAMING)
"""The names that choose their own settings (`auto/`). They have no spec."""
SETTINGS_OF_AUTO = frozenset({"pace", "outer"})
"""The settings of an algorithm that a user may give with those names."""
PLUGIN_ADVICE = "if that is a plug-in, give its file as --algorithm FILE.py, or install its package"


def register(spec: AlgorithmSpec) -> None:
    """Registers an algorithm under its name for this process. Call it before the settings are parsed.

    Raises:
        ValueError: if another algorithm has the same name.
    """
    if spec.name in SELF_CHOOSING or _SPECS.setdefault(spec.name, spec) is not spec:
        raise SettingsError(f"an algorithm named {spec.name} is registered already: choose another name")


register(allreduce.SPEC)
register(lasgd.SPEC)
register(sgp.SPEC)
register(dpsgd.SPEC)
register(adpsgd.SPEC)
register(preduce.SPEC)
register(localsgd.SPEC)
register(pipesgd.SPEC)
register(powersgd.SPEC)
register(easgd.SPEC)
register(parameter_server.SPEC)
BUILT_IN = (*_SPECS, *SELF_CHOOSING)


def meant_by(name: str, settings: Mapping[str, Any], *, needs_local_steps: bool = False) -> str:
    """Returns the name that the user means. It is `streaming` for `auto` with a request for local steps.

    Args:
        settings: The settings that were given with the name.
        needs_local_steps: Whether hosts join the job.
    """
    has_setting = settings.get("pace") == "own" or settings.get("outer") == "whitened"
    return STREAMING if name == AUTO and (needs_local_steps or has_setting) else name


def problem_with_forecast(name: str, settings: Mapping[str, Any], *, needs_local_steps: bool = False) -> str:
    """Returns a refusal if `name` is `forecast` but comes with a request for local steps, or "".

    Args:
        needs_local_steps: Whether hosts join the job, or the model is sharded, so that only local steps could hide
            its communication.
    """
    if name != FORECAST or meant_by(AUTO, settings, needs_local_steps=needs_local_steps) == AUTO:
        return ""
    return (
        f"{FORECAST} does not work with hosts that join, a sharded model, an own pace or the whitened outer step: "
        f"choose the algorithm {AUTO} or {STREAMING}"
    )


def register_named_by_user(word: str) -> str:
    """Registers the plug-in that a value of --algorithm stands for, if any, and returns the algorithm's name.

    It executes a Python file, so `word` must never come from stored settings. It raises SettingsError.
    """
    if is_python_file(word):
        found = plugins.from_file(user_file.find(word, "--algorithm"))
        register(found)
        _FILES[found.name] = word
        return found.name
    choices = [*names(), *SELF_CHOOSING]
    name: str = meant_name(word, choices)
    if name not in choices:
        raise SettingsError(
            f"argument --algorithm: {word!r} is not one of {', '.join(choices)}: {PLUGIN_ADVICE}"
        )
    if name not in BUILT_IN:
        return spec(name).name
    if name in plugins.installed().names:
        _log.warning(
            "warning: %s is built in, so the installed plug-in of that name is ignored: rename it", name
        )
    return name


def file_of(name: str) -> str | None:
    """Returns the file of an algorithm as the user has named it, or None if the algorithm is not from a file."""
    return _FILES.get(name)


def specs() -> dict[str, AlgorithmSpec]:
    """Returns all registered algorithms by name, in the order of registration."""
    return dict(_SPECS)


def spec(name: str) -> AlgorithmSpec:
    """Returns the spec of the algorithm with this name. An installed plug-in is registered on first use.

    Raises:
        ValueError: if no such algorithm is registered or installed, or if its plug-in is broken.
    """
    if name not in _SPECS:
        if name not in names():
            raise ValueError(f"no algorithm is named {name}: choose one of {', '.join(names())}")
        register(plugins.from_package(name))
    return _SPECS[name]


def names() -> list[str]:
    """Returns the names of the registered algorithms, and then those of the other installed ones."""
    return [*_SPECS, *sorted(plugins.installed().names - _SPECS.keys())]


def problem_with_sharding(name: str, settings: Any) -> str:
    """Returns why the algorithm, with these settings or its defaults, cannot train a sharded model, or ""."""
    allows = spec(name).allows_sharding
    if allows is None:
        others = ", ".join(other.name for other in _SPECS.values() if other.allows_sharding)
        return f"{name} cannot train a model that FSDP shards: choose {others} or {STREAMING}"
    if settings is not None and not allows(settings):
        return "no rank of a sharded model has whole gradients to average: remove --allreduce-warmup-steps"
    return ""
