"""Profiles a few steps with `torch.profiler` and writes the trace to RUN_DIR/profile.

Perfetto, Chrome and TensorBoard's profiler plugin can open the trace. The loop and the algorithms label the phases of a
step with `algorithms/base/progress.py`.
"""

from __future__ import annotations

import logging
from pathlib import Path

import torch
from torch.profiler import ProfilerActivity, profile, schedule

logger = logging.getLogger(__name__)

NUM_WARM_UP_STEPS = 5


class StepProfile:
    """Profiles the steps that follow the first `NUM_WARM_UP_STEPS` of this process.

    Args:
        num_steps: The number of steps to profile. If it is 0, the profiler is not started.
        directory: The directory for the trace. It is created when the trace is written.
        device: The device of the model.
    """

    def __init__(self, num_steps: int, directory: Path, device: torch.device) -> None:
        self._path = directory / "rank0.pt.trace.json.gz"  # TensorBoard's plugin looks for this suffix.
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
        """Advances the profiler. Call it after every step."""
        if self._profile is None:
            return
        self._profile.step()
        if self._is_written:
            self.close()

    def close(self) -> None:
        """Stops the profiler and writes the steps profiled so far. It is safe to call this again."""
        if self._profile is not None:
            self._profile.stop()
            self._profile = None
            if not self._is_written:
                logger.warning(
                    "no profile was written, because the run ended within the first %d steps, which are not profiled",
                    NUM_WARM_UP_STEPS,
                )

    def _write(self, traced: profile) -> None:
        self._path.parent.mkdir(exist_ok=True)
        traced.export_chrome_trace(str(self._path))
        self._is_written = True
