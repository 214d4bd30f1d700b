"""The cost model of averaging all weights every few steps, without gradients. It advances all workers step by step.

Workers wait as they do in the algorithms that send after a fixed number of steps
(`algorithms/families/weight_averaging.py`), and a test checks that both agree to 1e-9. `model.py` gives the time of
an all-reduce, and the caller gives the compute times.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np

from pushreduce.communication.simulated.cluster.encoding import FLOAT32, Encoding
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.queues import AverageQueue
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline

CONTROL_COUNTER_BYTES = 20
"""The size of the counters appended to every fragment and to gradients (`algorithms/components/control_counters.py`).
"""


def weights_seconds(
    model: ClusterModel,
    num_bytes: int,
    num_workers: int,
    *,
    encoding: Encoding = FLOAT32,
) -> float:
    """Returns the time to average weights and their control counters, which total `num_bytes` before compression."""
    weight_bytes = num_bytes - CONTROL_COUNTER_BYTES
    if encoding.codec is None:
        return model.average_seconds(
            round(encoding.share * weight_bytes) + CONTROL_COUNTER_BYTES, num_workers
        )
    counters = model.average_seconds(CONTROL_COUNTER_BYTES, num_workers)  # They are sent beside the weights.
    return max(encoding.average_seconds(model, weight_bytes, num_workers), counters)


def weight_averages(
    model: ClusterModel,
    fragment_bytes: Sequence[int],
    compute_seconds: Seconds,
    period: int,
    delay_steps: int,
    *,
    encoding: Encoding = FLOAT32,
    starts_in_full: bool = True,
) -> Timeline:
    """Returns the timeline of workers that send each fragment periodically and wait for its average `delay_steps`
    later.

    An average starts when the last worker has sent the fragment.

    Args:
        fragment_bytes: the size of the weights of each fragment.
        compute_seconds: the compute time of each step, with shape [iterations, workers].
        period: each fragment is sent once in this many steps.
        delay_steps: the number of steps between sending and waiting. With 0, a worker waits in the same step.
        encoding: the format in which the weights are sent.
        starts_in_full: whether the first round of each fragment is sent at full precision.
    """
    num_iterations, num_workers = compute_seconds.shape
    num_fragments = len(fragment_bytes)

    def average_seconds(num_bytes: int) -> float:
        is_first = starts_in_full and len(rounds) <= num_fragments
        return weights_seconds(model, num_bytes, num_workers, encoding=FLOAT32 if is_first else encoding)

    rounds = AverageQueue(average_seconds)
    ends = np.empty_like(compute_seconds)
    num_applied = 0
    now = np.zeros(num_workers)

    def begins(number: int) -> int:
        """Returns the number of steps after which round `number` starts."""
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
