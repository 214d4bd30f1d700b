"""Events that ask a single rank to stop. Signals to whole jobs are tested in tests/end_to_end."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[4]


def test_the_end_of_the_launcher_is_a_signal() -> None:
    """A stand-in for the launcher starts a rank, and exits once that rank is ready."""
    program = """
import os, time
from pushreduce.communication.runtime.health.stop_signals import install_signal_flag
ready, tell = os.pipe()
if os.fork():
    os.read(ready, 1)
    os._exit(0)
stop_signal = install_signal_flag(60)
print(stop_signal())
os.write(tell, b"x")
while stop_signal() is None:
    time.sleep(0.001)
print(stop_signal(), flush=True)
"""
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "src"), "PMI_SIZE": "2", "PMI_RANK": "1"}
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=60
    )
    assert done.stdout.split() == ["None", "15"], done.stderr
