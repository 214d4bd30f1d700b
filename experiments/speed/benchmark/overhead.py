"""Measures the time of a training step outside compute, communication, waiting and the optimizer's update.

    mpirun -np 2 python -m experiments.speed.benchmark.overhead --directory DIR --algorithm lasgd --pairs 20

Each result is a fraction of the compute time of the same block of steps. `--pairs` is the number of blocks.
step():   the time in `algorithm.step()` outside the optimizer's update, communication and waiting.
loop:     all other time between two steps (schedule, metrics file, progress bar, TensorBoard).
messages: communication other than waiting (copying, posting, applying), for comparison.
"""

from __future__ import annotations

from experiments.harness import timing
from experiments.speed.benchmark import workbench
from experiments.speed.benchmark.piece import parse_arguments
from pushreduce.communication.runtime.health import shutdown
from pushreduce.research.training.reporting.metrics import read_records


def main() -> None:
    """Runs the benchmark and prints its results."""
    arguments = parse_arguments(__doc__)
    communicator = workbench.start()
    num_steps = arguments.warm_up + arguments.pairs * arguments.steps
    ends: list[float] = []

    def after_step() -> int | None:
        if len(ends) < num_steps:  # The loop asks again after it has stopped.
            ends.append(timing.now())
        return 1 if len(ends) >= num_steps else None

    loop = workbench.build_loop(
        arguments.algorithm, arguments.batch_size, arguments.directory, communicator, after_step
    )
    # For each call, `in_step` gets its seconds and the part of them that the statistics account for.
    step, in_step = loop.algorithm.step, []

    def timed_step(num_samples: int, *, loss_divisor: int | None = None) -> None:
        stats = loop.algorithm.stats
        accounted = stats.local_update_seconds + stats.communication_seconds + stats.blocked_seconds
        seconds = timing.seconds_of(lambda: step(num_samples, loss_divisor=loss_divisor))
        accounted = (
            stats.local_update_seconds + stats.communication_seconds + stats.blocked_seconds - accounted
        )
        in_step.append((seconds, accounted))

    loop.algorithm.step = timed_step  # type: ignore[method-assign]
    workbench.run_to_stop(loop)
    if communicator.rank == 0:
        steps = [each for each in read_records(loop.run_directory.metrics(0)) if each["kind"] == "step"]
        report_shares(arguments, communicator.size, steps, in_step, ends)
    shutdown.shut_down()


def report_shares(arguments, num_ranks, records, in_step, ends) -> None:  # type: ignore[no-untyped-def]
    """Prints the results, computed from blocks of the steps after the warm-up."""
    shares: dict[str, list[float]] = {"step()": [], "loop": [], "messages": []}
    compute_ms = []
    for first in range(arguments.warm_up, len(ends) - arguments.steps + 1, arguments.steps):
        block = range(first, first + arguments.steps)
        compute = sum(records[i]["compute_seconds"] for i in block)
        communication = sum(records[i]["communication_seconds"] for i in block)
        in_hooks = communication - sum(
            in_step[i][1] - records[i]["local_update_seconds"] - records[i]["blocked_seconds"] for i in block
        )
        step_seconds = sum(in_step[i][0] for i in block)
        total = ends[block[-1]] - ends[block[0] - 1]
        shares["step()"].append((step_seconds - sum(in_step[i][1] for i in block)) / compute)
        shares["loop"].append((total - step_seconds - compute - in_hooks) / compute)
        shares["messages"].append(communication / compute)
        compute_ms.append(1e3 * compute / arguments.steps)
    facts = {
        "algorithm": arguments.algorithm,
        "batch_size": arguments.batch_size,
        "num_ranks": num_ranks,
        "b_step_ms": timing.describe(compute_ms)["median"],
    }
    for name, values in shares.items():
        timing.report(f"{name} over compute", values=values, **facts)


if __name__ == "__main__":
    main()
