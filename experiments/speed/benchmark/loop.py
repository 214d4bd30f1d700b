"""Compares the throughput of the training loop with that of a bare PyTorch loop, on one worker.

    python -m experiments.speed.benchmark.loop --directory DIR --algorithm lasgd --batch-size 32 --pairs 40 --steps 20

A is `TrainingLoop` with its metrics file, progress bar and TensorBoard. B takes each batch from tensors in memory and
runs the forward pass, the backward pass and SGD. B does not log, call `.item()` or normalise its images.
"""

from __future__ import annotations

import numpy as np

from experiments.harness import timing
from experiments.speed.benchmark import workbench
from experiments.speed.benchmark.piece import parse_arguments
from pushreduce.communication.runtime.health import shutdown


def main() -> None:
    """Runs the benchmark and prints its results."""
    arguments = parse_arguments(__doc__)
    communicator = workbench.start()
    clock = timing.PausableClock()
    communicator.clock = clock
    bare = workbench.BareLoop("cnn", arguments.batch_size)
    alternation = timing.Alternation(
        bare.run,
        num_pairs=arguments.pairs,
        steps_per_block=arguments.steps,
        warm_up_steps=arguments.warm_up,
        clock=clock,
    )
    loop = workbench.build_loop(
        arguments.algorithm, arguments.batch_size, arguments.directory, communicator, alternation.after_step
    )
    workbench.run_to_stop(loop)
    a, b = np.array(alternation.a), np.array(alternation.b)
    facts = {"algorithm": arguments.algorithm, "batch_size": arguments.batch_size, "num_ranks": 1}
    for index, figure in enumerate(("images/s, loop over bare", "images per processor s, loop over bare")):
        timing.report(
            figure,
            values=(b[:, index] / a[:, index]).tolist(),
            a_step_ms=1e3 * float(np.median(a[:, index])) / arguments.steps,
            b_step_ms=1e3 * float(np.median(b[:, index])) / arguments.steps,
            **facts,
        )
    shutdown.shut_down()


if __name__ == "__main__":
    main()
