"""A trace of some steps by torch's profiler: RUN_DIR/profile, for Perfetto, Chrome or TensorBoard's profiler plugin.

Owns which steps are traced. Their phases have names where they are, in the loop and in algorithms (`phases.py`).
"""

from __future__ import annotations

import logging
from pathlib import Path

import torch
from torch.profiler import ProfilerActivity, profile, schedule

logger = logging.getLogger(__name__)

NUM_WARM_UP_STEPS = 5


class StepProfile:
    """Traces steps 6 to 5 + num_steps of this process; without any it does nothing.

    Args:
        num_steps: 0: none.
        directory: of the trace; made when it is written.
        device: where the model lives.
    """

    def __init__(self, num_steps: int, directory: Path, device: torch.device) -> None:
        self._num_left = num_steps + NUM_WARM_UP_STEPS if num_steps else 0
        self._path = directory / "rank0.pt.trace.json.gz"  # a name that the plugin looks for
        self._profile: profile | None = None
        self._is_written = False
        if num_steps:
            activities = [ProfilerActivity.CPU]
            if device.type == "cuda":
                activities.append(ProfilerActivity.CUDA)
            self._profile = profile(
                activities=activities,
                schedule=schedule(wait=NUM_WARM_UP_STEPS - 1, warmup=1, active=num_steps, repeat=1),
                on_trace_ready=self._write,
            )
            self._profile.start()

    def end_step(self) -> None:
        """To be called after every step."""
        if self._profile is None:
            return
        self._profile.step()
        self._num_left -= 1
        if self._num_left == 0:
            self.close()

    def close(self) -> None:
        """Writes what has been traced, where the run ends before its last step was; may be called again."""
        if self._profile is not None:
            self._profile.stop()
            self._profile = None
            if not self._is_written:
                logger.warning(
                    "no profile: the first %d steps are left out, and the run ended in them",
                    NUM_WARM_UP_STEPS,
                )

    def _write(self, traced: profile) -> None:
        self._path.parent.mkdir(exist_ok=True)
        traced.export_chrome_trace(str(self._path))
        self._is_written = True
