"""Trains a GPT with each system on two emulated hosts, until it reaches DDP's final validation loss. It needs root.

    python -m experiments.time_to_loss.run

DDP runs first and determines the link, the target loss and the time limit, so a new run of it replaces all of
curves.csv. Another system takes those values from that file, and replaces only its own rows.
"""

from __future__ import annotations

import argparse
import math
import os
from pathlib import Path
from typing import Any

from experiments.harness import emulated_cluster, peers, rank_jobs
from experiments.harness.checkout import ROOT
from experiments.real_size.steps import KEEP_FREED_MEMORY
from experiments.real_size.systems import FAST_LINK_MBIT, PAYLOAD_SHARE
from experiments.task_suite import data
from experiments.time_to_loss import plan
from experiments.time_to_loss.report import CURVES, read_curves, write_report
from pushreduce.communication.runtime.environment import find_commit

_RANK = "experiments.time_to_loss.rank"
_VARIABLES = {**KEEP_FREED_MEMORY, "PUSHREDUCE_BACKEND": "torch"}
_CASE = ("parameters", "alone_seconds", "rate_mbit", "seed")


def choose_link(job: dict[str, Any]) -> dict[str, Any]:
    """Times a step without communication, and returns it with the rate at which an all-reduce lasts as planned."""
    with emulated_cluster.hosts(f"alone_{os.getpid()}", plan.NUM_HOSTS, FAST_LINK_MBIT, 1) as hostfile:
        ((alone,),) = rank_jobs.measure(hostfile, _RANK, job | {"system": ""}, _VARIABLES)
    num_bits = 2 * (plan.NUM_HOSTS - 1) / plan.NUM_HOSTS * 32 * alone["parameters"] / PAYLOAD_SHARE
    rate = num_bits / (plan.TRANSFER_STEPS * alone["alone_seconds"])
    return alone | {"rate_mbit": round(rate / 1e6, 1), "seed": job["seed"]}


def measure(system: str, num_steps: int, seed: int, output: Path) -> None:
    """Makes one system's run, and stores its curve if it succeeds."""
    job: dict[str, Any] = {"system": system, "seed": seed, "data": str(ROOT / "data" / "language_model")}
    if system == plan.BASELINE:
        case = choose_link(job)
        job |= {"steps": num_steps, "seconds": math.inf, "loss": 0.0}
    else:
        end = read_curves(output)[plan.BASELINE][-1]
        case = {name: end[name] for name in _CASE}
        job |= {"steps": math.inf, "seed": int(end["seed"])}
        job |= {name: float(end[name]) for name in ("seconds", "loss")}
    name, rate, commit = f"loss_{os.getpid()}", float(case["rate_mbit"]), find_commit()
    with emulated_cluster.hosts(name, plan.NUM_HOSTS, rate, 1, delay_ms=plan.ROUND_TRIP_MS) as hostfile:
        for rows in rank_jobs.measure(hostfile, _RANK, job, _VARIABLES):
            labelled = [{"system": system, **row, **case, "commit": commit} for row in rows]
            print(
                "{system}: step {step}, {seconds:.0f} s, loss {loss:.3f}".format(**labelled[-1]), flush=True
            )
    if system == plan.BASELINE:
        (output / CURVES).unlink(missing_ok=True)  # The other curves belong to the earlier link and target.
    rank_jobs.replace_rows(output / CURVES, labelled, ["system"])


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--systems", nargs="+", choices=list(plan.TITLES), default=list(plan.TITLES))
    parser.add_argument("--steps", type=int, default=400, help="DDP's steps (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="DDP's seed, which the other systems use too")
    parser.add_argument("--output", type=Path, default=plan.HERE, help="the directory of the results")
    arguments = parser.parse_args()
    systems = [each for each in plan.TITLES if each in arguments.systems]
    try:
        if plan.BASELINE not in [*systems, *read_curves(arguments.output)]:
            raise ValueError(f"{arguments.output} has no run of DDP: add {plan.BASELINE} to --systems")
        if plan.DILOCO.keys() & systems:
            peers.require_torchft()
        arguments.output.mkdir(parents=True, exist_ok=True)
        data.prepare_language_model()
        for system in systems:
            measure(system, arguments.steps, arguments.seed, arguments.output)
    except ValueError as error:
        parser.exit(2, f"error: {error}\n")
    print(write_report(arguments.output))


if __name__ == "__main__":
    main()
