"""Prints the documented names of the promised releases that this tree lacks. The exit code is 1 if there are any."""

from __future__ import annotations

import sys

from public_names import problem_of
from stored import PROMISED, interface_of

if __name__ == "__main__":
    lines = dict.fromkeys(line for release in PROMISED for line in interface_of(release)["names"])
    if losses := [f"{line}: {problem}" for line in lines if (problem := problem_of(line))]:
        sys.exit("\n".join(losses))
