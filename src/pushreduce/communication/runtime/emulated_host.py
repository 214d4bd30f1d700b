"""Reads the properties of the emulated host that this process runs on.

`pushreduce emulate` gives each host a file with its properties. The hosts share the CPUs of one machine, so the
programs themselves must implement slow hosts and stretched time. `research/training/compute/emulated_compute.py`
lengthens computation, and `mpi_settings.py` lengthens Horovod's cycle. The emulated cluster shapes the links itself.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

HOST_FILE = Path("/run/pushreduce-host.json")
"""The properties file. Outside an emulated host, it is empty while an emulated cluster is up and missing otherwise."""


@dataclass(frozen=True)
class EmulatedHost:
    """The factors by which an emulated host is slowed down. The defaults describe a real host."""

    slowness: float = 1.0
    """How many times as long a computation takes as on the cluster's other hosts."""
    time_stretch: float = 1.0
    """The factor by which everything takes longer on all hosts. The link rates are divided by it."""


def this_host() -> EmulatedHost:
    """Returns the properties of the host that this process runs on."""
    try:
        text = HOST_FILE.read_text(encoding="utf-8")
    except FileNotFoundError:
        text = ""
    if not text:
        return EmulatedHost()
    fields = json.loads(text)
    return EmulatedHost(fields["slowness"], fields["time_stretch"])
