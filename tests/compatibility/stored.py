"""Where the material of earlier releases is stored. `record_release.py` creates it."""

from __future__ import annotations

import json
import tarfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any

RELEASES = Path(__file__).parent / "releases"
RELEASE_NAMES = ["fa42fe1", "0a30a58", "a5a8bcc", "6c0e95e", "7f06147", "3aec090", "3b9355a", "b3ebb43"]
"""The oldest comes first."""
PROMISED = RELEASE_NAMES[RELEASE_NAMES.index("b3ebb43") :]
"""The releases whose manuals must stay true. Of the others, only the stored data must open."""
WITHDRAWN_FLAG = "--wire-dtype"
"""The one exception to the promise, with its keyword `wire_dtype`. It was a second spelling of --compression."""


def interface_of(release: str) -> dict[str, Any]:
    """Returns the options of the stored runs. A promised release also has its names, flags and output keys.

    `WITHDRAWN_FLAG` is replaced as the changelog tells users to.
    """
    text = (RELEASES / release / "interface.json").read_text()
    return json.loads(text.replace(WITHDRAWN_FLAG, "--compression").replace(" wire_dtype=,", ""))


def unpack(archive: Path, folder: Path) -> None:
    """Extracts one of the archives of a release into `folder`."""
    with tarfile.open(archive) as opened:
        opened.extractall(folder)


def oldest_of_each(cases: Iterable[tuple[str, str]]) -> list[str]:
    """Takes pairs of a release and a name, oldest first, and returns "RELEASE-NAME" for the first of each name.

    The short test run has these cases, because the oldest data passes through the most migrations.
    """
    return list({name: f"{release}-{name}" for release, name in reversed(list(cases))}.values())


def on_private_disks(train: list[str]) -> list[str]:
    """Returns a command that runs `train` with the run directory `diskN/run` on rank N."""
    enter = 'disk=disk${OMPI_COMM_WORLD_RANK:-$PMI_RANK} && mkdir -p "$disk" && cd "$disk" && exec "$@"'
    return ["bash", "-c", enter, "bash", *train, "--run-dir", "run"]
