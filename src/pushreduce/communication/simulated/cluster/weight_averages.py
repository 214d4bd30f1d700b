"""What averaging all weights every few steps takes on a cluster: a time line without gradients, step after step of all.

Owns when a worker waits and for whom, as pages do it that send after a fixed number of steps
(`algorithms/families/weight_averaging.py`); a test holds both against each other to 1e-9. Does not own what an average
takes (`model.py`) or how compute times are distributed: they are given, [iterations, workers].
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np

from pushreduce.communication.simulated.cluster.average_queue import AverageQueue
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline

CONTROL_COUNTER_BYTES = 20
"""Behind every fragment, and behind gradients (`algorithms/components/control_counters.py`)."""


def weights_seconds(model: ClusterModel, num_bytes: int, num_workers: int, *, is_rounded: bool) -> float:
    """Of an average of weights and their tally, which are so many bytes before the weights are rounded."""
    if not is_rounded:
        return model.average_seconds(num_bytes, num_workers)
    weights = model.average_seconds(num_bytes - CONTROL_COUNTER_BYTES, num_workers, is_rounded=True)
    return weights + model.average_message_seconds(CONTROL_COUNTER_BYTES, num_workers)  # which goes by itself


def weight_averages(
    model: ClusterModel,
    fragment_bytes: Sequence[int],
    compute_seconds: Seconds,
    period: int,
    delay_steps: int,
    *,
    is_rounded: bool = False,
) -> Timeline:
    """A fragment's average begins when the last worker has sent it, and is waited for `delay_steps` later.

    Args:
        fragment_bytes: of the weights of each fragment.
        compute_seconds: [iterations, workers].
        period: every fragment is sent at one step of so many.
        delay_steps: from there to the step that waits for it; 0: the same.
        is_rounded: weights travel in bfloat16 or float16; of one fragment only.
    """
    num_iterations, num_workers = compute_seconds.shape
    num_fragments = len(fragment_bytes)
    assert num_fragments == 1 or not is_rounded, "the stages of several would take turns"

    def average_seconds(num_bytes: int) -> float:
        is_first = len(rounds) == 1  # and goes in full
        return weights_seconds(model, num_bytes, num_workers, is_rounded=is_rounded and not is_first)

    rounds = AverageQueue(average_seconds)
    ends = np.empty_like(compute_seconds)
    num_applied = 0
    now = np.zeros(num_workers)

    def begins(number: int) -> int:
        """After how many steps a round begins."""
        block, turn = divmod(number, num_fragments)
        return block * period + -(-(turn + 1) * period // num_fragments)

    for step in range(num_iterations):
        now = now + compute_seconds[step]
        while True:
            if num_applied < len(rounds) and step + 1 >= begins(num_applied) + delay_steps:
                now = np.maximum(now, rounds.done_seconds(num_applied))
                num_applied += 1
            elif step + 1 >= begins(len(rounds)):
                num_bytes = fragment_bytes[len(rounds) % num_fragments] + CONTROL_COUNTER_BYTES
                rounds.post(float(now.max()), num_bytes)
            else:
                break
        ends[step] = now
    steps_per_average = Counter({period: num_applied * num_workers} if num_applied else {})
    return Timeline(compute_seconds, ends, steps_per_average=steps_per_average)
