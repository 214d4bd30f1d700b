"""Runs `pushreduce simulate` in a process of its own."""

import subprocess

from experiments.harness.jobs import python


def run_script(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = python("-m", "pushreduce", "simulate", *arguments)
    return subprocess.run(command, capture_output=True, text=True, timeout=200)
