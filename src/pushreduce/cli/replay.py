"""Replays a run made with `--trace` through the float64 oracle and compares the final parameters: `scripts/replay`.

Owns the tolerances and the verdict; the replay is `simulation/replay.py`'s.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from pushreduce.training.settings.run import load
from pushreduce.workloads import build_workload

TOLERANCES = {"float64": 1e-9, "float32": 1e-4}
"""Largest relative difference by the run's dtype.

float64: run and oracle differ by rounding alone; 250 steps of the small CNN on digits came to 8e-16, a wrong
alpha (0.999 for 1) in 70 steps to 1e-2. float32: 70 steps came to 4e-6, but 220 to 250 to between 1e-2 and
5e-2. Noise of float32's size can do that: perturbing the start of the oracle by 1e-7 moved its end by 3e-6
or 3e-3, by 1e-6 to 5e-2, on the same traces, presumably where it crosses kinks of ReLU and max-pooling. So
"equal" is evidence in float32, and "different" is none: only float64 tells a fault from rounding.
"""


def main(arguments: Sequence[str] | None = None) -> int:
    """The command `scripts/replay`; 0: equal, 1: different, 2: nothing that can be replayed."""
    parser = argparse.ArgumentParser(
        prog="replay", description="Replay a run made with --trace through the float64 oracle."
    )
    parser.add_argument("run", type=Path, metavar="RUN", help="run directory")
    run_dir = parser.parse_args(arguments).run
    try:
        return _judge(run_dir)
    except OSError as error:
        print(f"error: {error.filename}: {error.strerror}; was the run made with --trace?", file=sys.stderr)
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
    return 2


def _judge(run_dir: Path) -> int:
    # Here, since it takes seconds for torch, which --help need not wait for.
    from pushreduce.simulation.replay import replay_run
    from pushreduce.simulation.traces import read_num_ranks

    settings = load(run_dir / "settings.yaml")
    dtype = settings.training.dtype
    if dtype not in TOLERANCES:
        raise ValueError(f"{dtype} rounds by too much to tell faults from it: trace with --dtype float64")
    size, tolerance = read_num_ranks(run_dir), TOLERANCES[dtype]
    workloads = [
        build_workload(settings.data, settings.of_workload, seed=settings.seed, rank=rank, size=size)
        for rank in range(size)
    ]
    differences = replay_run(run_dir, settings, workloads)
    print("rank   steps   largest difference   relative")
    for each in differences:
        print(f"{each.rank:4}  {each.num_steps:6}   {each.absolute:18.3e}   {each.relative:8.1e}")
    equal = all(each.relative <= tolerance for each in differences)  # NaN is not
    print(f"{'equal' if equal else 'DIFFERENT'} to a relative {tolerance:.0e}, the tolerance for {dtype}")
    if not equal and dtype == "float32":
        print("this may be a fault or rounding (see TOLERANCES): trace the run with --dtype float64 to tell")
    return 0 if equal else 1
