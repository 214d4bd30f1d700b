"""Runs src/train.py with a short wait for silent hosts, so that a test need not wait 20 s for one that it loses."""

import runpy
from pathlib import Path

from pushreduce.communication.runtime.health import heartbeat

if __name__ == "__main__":
    heartbeat.SILENCE_SECONDS = 6
    runpy.run_path(str(Path(__file__).parents[2] / "src" / "train.py"), run_name="__main__")
