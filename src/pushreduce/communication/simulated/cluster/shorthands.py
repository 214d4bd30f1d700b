"""The keys of a cluster file that stand for other ones: `round_trip_ms` and `device`."""

from __future__ import annotations

import math
from dataclasses import asdict
from typing import Any

from pushreduce.communication.simulated.cluster.machine import TYPICAL_MACHINES
from pushreduce.settings.section import SettingsError
from pushreduce.settings.spelling import meant_name, meant_value


def latency_seconds_of(round_trip_ms: Any, name: str = "round_trip_ms") -> float:
    """Returns the one-way time of a round trip, or raises SettingsError about the key or option `name`."""
    if type(round_trip_ms) not in (int, float) or not 0 <= round_trip_ms < math.inf:
        raise SettingsError(
            f"{name} is {round_trip_ms!r}: give the milliseconds that ping reports, as a number from 0 without a unit"
        )
    return float(min(round_trip_ms, 1e300)) / 2e3


def expanded(content: dict[Any, Any], default_device: str | None) -> dict[Any, Any]:
    """Returns a file's content with `latency_seconds` and `machine` in place of their shorthands.

    The figures of the device apply wherever `machine` gives none.
    """
    names = [meant_name(key, ("round_trip_ms", "device")) for key in content]
    if twice := [name for name in names if names.count(name) > 1]:
        raise SettingsError(f"{twice[0]} is given twice, in different spellings: keep one")
    content = dict(zip(names, content.values(), strict=True))
    if "round_trip_ms" in content:
        if "latency_seconds" in content:
            raise SettingsError("round_trip_ms and latency_seconds describe the same delay: remove one")
        content["latency_seconds"] = latency_seconds_of(meant_value(content.pop("round_trip_ms"), float))
    if "device" not in content and default_device is None:
        return content
    device = meant_name(content.pop("device", default_device), TYPICAL_MACHINES)
    if not isinstance(device, str) or device not in TYPICAL_MACHINES:
        raise SettingsError(f"device is {device!r}: choose {' or '.join(TYPICAL_MACHINES)}")
    if isinstance(given := content.get("machine", {}), dict):  # The loader reports anything else.
        content["machine"] = asdict(TYPICAL_MACHINES[device]) | given
    return content
