"""Where the material of earlier releases is stored. `record_release.py` creates it."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

RELEASES = Path(__file__).parent / "releases"
RELEASE_NAMES = sorted(path.name for path in RELEASES.glob("*"))


def interface_of(release: str) -> dict[str, Any]:
    """Returns the scripts with their flags, the documented commands, the stored runs and the output keys."""
    return json.loads((RELEASES / release / "interface.json").read_text())


def on_private_disks(train: list[str]) -> list[str]:
    """Returns a command that runs `train` with the run directory `diskN/run` on rank N."""
    enter = 'disk=disk${OMPI_COMM_WORLD_RANK:-$PMI_RANK} && mkdir -p "$disk" && cd "$disk" && exec "$@"'
    return ["bash", "-c", enter, "bash", *train, "--run-dir", "run"]
