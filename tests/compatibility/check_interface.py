"""Prints the names, scripts and flags of earlier releases that this tree lacks. The exit code is 1 if there are any."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from public_names import problem_of
from script_flags import flags_of
from stored import RELEASE_NAMES, RELEASES, interface_of

ROOT = Path(__file__).resolve().parents[2]
current_flags_of = cache(flags_of)


def losses(release: str) -> Iterator[str]:
    for line in (RELEASES / release / "names.txt").read_text().splitlines():
        if problem := problem_of(line):
            yield f"{line}: {problem}"
    for command, flags in interface_of(release)["scripts"].items():
        if not (ROOT / command.split()[0]).is_file():
            yield f"{command} is missing"
        elif missing := set(flags) - set(current_flags_of(ROOT, command)):
            yield f"{command} lacks {' '.join(sorted(missing))}"


if __name__ == "__main__":
    found = [f"{release}: {loss}" for release in RELEASE_NAMES for loss in losses(release)]
    if found:
        sys.exit(
            "\n".join(
                [
                    *found,
                    "Add entries to the tables in src/pushreduce/_compat: see tests/compatibility/README.md.",
                ]
            )
        )
