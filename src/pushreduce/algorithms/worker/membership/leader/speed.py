"""The speed of one host, and the estimate of the job's progress that follows from the speeds of all."""

from __future__ import annotations

import math
from collections import deque
from statistics import median_high, median_low

from pushreduce.algorithms.base.progress import Progress
from pushreduce.algorithms.worker.membership.channel import Channel
from pushreduce.communication.interface.clock import Clock

_NUM_TIMED_STEPS = 5
_SECONDS_OF_SHARE = 60.0


class SpeedMeter:
    """The timer of a host's steps and waits. It writes its results into the host's header."""

    def __init__(self, channel: Channel, clock: Clock) -> None:
        self._channel = channel
        self._clock = clock
        self._recent: deque[tuple[float, float]] = deque(maxlen=_NUM_TIMED_STEPS)
        """The seconds of work and the speed of the last steps."""
        self.begin_step()

    def begin_step(self) -> None:
        self.step_began_at = self._clock.now()
        self.waited_seconds = 0.0
        """The time in this step that was no work. The caller adds to it."""

    def end_step(self, num_samples: int) -> None:
        """Times the current step, and begins the next."""
        working = max(self._clock.now() - self.step_began_at - self.waited_seconds, 1e-9)
        self.begin_step()
        self._recent.append((working, num_samples / working))
        seconds, speeds = zip(*self._recent, strict=True)
        self._channel.update_header(step_seconds=median_low(seconds), samples_per_second=median_high(speeds))
        self.count_time(working, is_blocked=False)

    def count_time(self, seconds: float, *, is_blocked: bool) -> None:
        """Updates the moving average of the share of time in which the host is blocked."""
        weight = -math.expm1(-seconds / _SECONDS_OF_SHARE)
        share = (1 - weight) * self._channel.own.blocked_share + (weight if is_blocked else 0.0)
        self._channel.update_header(blocked_share=share)


def estimate_progress(progress: Progress, channel: Channel, name: str) -> None:
    """Updates the `progress` of the host with that name. It includes the uncommitted steps of all members."""
    own = channel.own
    headers = channel.headers
    uncommitted = sum(header.uncommitted_samples for header in headers.values())
    progress.agreed_samples = channel.model.ledger.version.samples + uncommitted
    reported = headers[name].uncommitted_samples if name in headers else 0
    progress.own_samples = max(own.uncommitted_samples - reported, 0)
    others = (header for other, header in headers.items() if other != name)
    speeds = [
        other.samples_per_second for other in others if other.samples_per_second and not other.is_paused
    ]
    speed = own.samples_per_second if own.step_seconds else min(speeds, default=1.0)
    progress.share = speed / (speed + sum(speeds))
