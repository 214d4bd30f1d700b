"""Runs `pushreduce simulate` in a process of its own."""

import subprocess
import sys


def run_script(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "pushreduce", "simulate", *arguments],
        capture_output=True,
        text=True,
        timeout=200,
    )
