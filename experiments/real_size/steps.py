"""Times the steps of real models on emulated hosts with one core each, relative to a single machine. It needs root.

    python -m experiments.real_size.steps --model resnet50

It writes one row of steps.csv per system and round as soon as it is measured, and summarises the file in steps.md. A
run replaces only the rows of its own systems, backends, model and cluster. `steps_rank.py` describes the measurement.
"""

from __future__ import annotations

import argparse
import math
import os
import statistics
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from experiments.harness import emulated_cluster, own_results, peers, rank_jobs, timing
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from experiments.real_size.models import MODELS
from experiments.real_size.systems import BACKENDS, PAYLOAD_SHARE, PEERS, algorithm_of
from pushreduce.communication.runtime.environment import find_commit
from pushreduce.optimizer.keywords import settings_of

HERE = Path(__file__).parent
SYSTEMS = [
    *PEERS,
    "allreduce",
    "lasgd",
    "osgp",
    "damped-pipesgd",
    "pipesgd",
    "lasgd+bfloat16",
    "damped-pipesgd+lowrank:8",
    "diloco",
]
CLUSTER = ("hosts", "hosts_per_core", "rate_mbit", "delay_ms")
KEY = ("model", "hosts", "rate_mbit", "delay_ms", "system", "backend")
OF_OUR_SYSTEMS = ("bytes_sent", "local_update_seconds", "communication_seconds", "blocked_seconds")
KEEP_FREED_MEMORY = {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(1 << 36)}
"""Freed memory is used again, as on a GPU. Page faults would otherwise vary a step of GPT-2 by a fifth."""
Row = dict[str, Any]


def report(folder: Path) -> None:
    write_table(folder / "steps.md", tables_of(read_rows(folder / "steps.csv")))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--model", choices=MODELS, default="resnet50")
    parser.add_argument("--batch-size", type=int, help="images or tokens per host (default: see models.py)")
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--rate", type=int, default=1000, metavar="MBIT", help="the links' rate in Mbit/s")
    parser.add_argument("--delay", type=int, default=0, metavar="MS", help="the round-trip time")
    parser.add_argument(
        "--systems", nargs="+", default=SYSTEMS, help="NAME or NAME+COMPRESSION (default: %(default)s)"
    )
    parser.add_argument("--backends", nargs="+", choices=BACKENDS, default=list(BACKENDS))
    parser.add_argument("--rounds", type=int, default=5, help="the number of timed steps per system")
    parser.add_argument(
        "--rounds-per-block",
        type=int,
        help="the rounds between two steps of the single machine (default: 2, or 5 for gpt2)",
    )
    parser.add_argument("--output", type=Path, help="the directory of the results (default: runs/real_size)")
    arguments = parser.parse_args()
    with own_results.beside(
        HERE, ["steps.csv", "steps.md"], publish=arguments.publish, output=arguments.output
    ) as folder:
        try:
            check(arguments)
            measure(arguments, folder)
        except ValueError as error:
            parser.exit(2, f"error: {error}\n")


def check(arguments: argparse.Namespace) -> None:
    """Raises ValueError for a mistake that would otherwise end the run after minutes."""
    if arguments.rounds_per_block is None:
        arguments.rounds_per_block = MODELS[arguments.model].rounds_per_block
    if arguments.batch_size is None:
        arguments.batch_size = MODELS[arguments.model].batch_size
    for name, least in {"hosts": 2, "batch_size": 1, "rate": 1, "rounds": 1, "rounds_per_block": 1}.items():
        if (value := getattr(arguments, name)) < least:
            raise ValueError(f"--{name.replace('_', '-')} is {value}: give at least {least}")
    if "torchft" in arguments.systems:
        peers.require_torchft()
    for system in arguments.systems:
        if system not in PEERS:
            settings_of(*algorithm_of(system))


def measure(arguments: argparse.Namespace, folder: Path) -> None:
    """Runs one job per backend. The first one also times the peers."""
    path, commit = folder / "steps.csv", find_commit()
    case = {
        "model": arguments.model,
        "batch_size": arguments.batch_size,
        "hosts": arguments.hosts,
        "hosts_per_core": math.ceil(arguments.hosts / len(os.sched_getaffinity(0))),
        "rate_mbit": arguments.rate,
        "delay_ms": arguments.delay,
    }
    name, systems = f"steps_{os.getpid()}", arguments.systems
    with emulated_cluster.hosts(
        name, arguments.hosts, arguments.rate, 1, delay_ms=arguments.delay
    ) as hostfile:
        for backend in arguments.backends:
            if not systems:
                break
            job = case | {"backend": backend, "systems": systems, "rounds": arguments.rounds}
            job["rounds_per_block"] = arguments.rounds_per_block
            variables = {**KEEP_FREED_MEMORY, "PUSHREDUCE_BACKEND": backend}
            for rows in rank_jobs.measure(hostfile, "experiments.real_size.steps_rank", job, variables):
                rows = [
                    case
                    | {column: value for column, value in row.items() if column not in OF_OUR_SYSTEMS}
                    | {column: row.get(column, "") for column in OF_OUR_SYSTEMS}
                    | {"commit": commit}
                    for row in rows
                ]
                replace_rows(path, rows, KEY)
                report(folder)
                if len(rows) == arguments.rounds:
                    print(f"{rows[0]['system']}, {rows[0]['backend']}: {ratio_of(rows)}", file=sys.stderr)
            systems = [system for system in systems if system not in PEERS]


def tables_of(rows: Sequence[Row]) -> str:
    """Returns one table per cluster, with a row per system and a column per model and backend."""
    return "\n".join(_table_of(own) for own in _grouped(rows, CLUSTER))


def ratio_of(rows: Sequence[Row]) -> str:
    """Returns the median and the range of the step time over the single machine's."""
    ratios = [float(row["step_seconds"]) / float(row["alone_seconds"]) for row in rows]
    few = f", n = {len(ratios)}" if len(ratios) < 5 else ""
    return timing.median_and_range(ratios, 2, few) if rows else ""


def _table_of(rows: Sequence[Row]) -> str:
    hosts, per_core, rate, delay = (int(rows[0][name]) for name in CLUSTER)
    cores = "one core each" if per_core == 1 else f"{per_core} hosts per core"
    caption = (
        f"Step time over a single machine's, as median and range, on {hosts} hosts with {cores}, at {rate} Mbit/s"
        f"{f' and a round trip of {delay} ms' if delay else ''}:"
    )
    cells: dict[tuple[str, str, str], list[Row]] = {}
    for row in rows:
        backend = "torch" if row["system"] in PEERS else row["backend"]
        cells.setdefault((row["system"], row["model"], backend), []).append(row)
    columns = [(m, b) for m in MODELS for b in BACKENDS if any(key[1:] == (m, b) for key in cells)]
    measured = dict.fromkeys(row["system"] for row in rows)
    lines = [
        [PEERS.get(system, f"`{system}`"), *(ratio_of(cells.get((system, *each), [])) for each in columns)]
        for system in dict.fromkeys([*SYSTEMS, *measured])
        if system in measured
    ]
    headings = ["System", *(f"{MODELS[model].title}, {BACKENDS[backend]}" for model, backend in columns)]
    notes = "".join(_note_on(own, hosts, rate) for own in _grouped(rows, ["model", "batch_size"]))
    return f"{caption}\n\n{markdown_table(headings, lines)}\n{notes}"


def _note_on(rows: Sequence[Row], hosts: int, rate_mbit: int) -> str:
    """Returns a list item that says how well a model's transfer fits into its step."""
    model, num_parameters = MODELS[rows[0]["model"]], int(rows[0]["num_parameters"])
    alone = statistics.median(float(row["alone_seconds"]) for row in rows)
    batch = model.batch.format(rows[0]["batch_size"])
    transfer = 2 * (hosts - 1) / hosts * 32 * num_parameters / (rate_mbit * 1e6 * PAYLOAD_SHARE)
    return (
        f"- {model.title}: {num_parameters / 1e6:.0f} M parameters and {batch} per host. The single machine's "
        f"step takes {alone:.2f} s, which is {alone / transfer:.2f} times the {transfer:.2f} s that the link needs "
        "for a float32 all-reduce.\n"
    )


def _grouped(rows: Iterable[Row], names: Sequence[str]) -> list[list[Row]]:
    groups: dict[tuple[str, ...], list[Row]] = {}
    for row in rows:
        groups.setdefault(tuple(row[name] for name in names), []).append(row)
    return list(groups.values())


if __name__ == "__main__":
    main()
