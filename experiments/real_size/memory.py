"""Measures the peak extra memory of each algorithm on two emulated hosts, beside its documented figure. It needs root.

    python -m experiments.real_size.memory

It writes memory.csv and memory.md as it goes, and a run replaces only the rows of its own cases. The exit code is 1 if
a case fails or exceeds its documented figure by more than 10 %. `memory_rank.py` describes the measurement.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from math import prod
from pathlib import Path
from typing import Any

import psutil

from experiments.harness import emulated_cluster, own_results, rank_jobs
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from experiments.real_size.memory_rank import RESERVE_BYTES
from experiments.real_size.systems import BACKENDS, FAST_LINK_MBIT, algorithm_of
from pushreduce import algorithms
from pushreduce.communication.runtime.environment import find_commit
from pushreduce.optimizer.keywords import settings_of

HERE = Path(__file__).parent
SIZES = {"20M": (256, 9), "124M": (768, 12), "1B": (2048, 18)}
"""The width and the number of layers of each model. The smallest one only checks that the benchmark runs."""
SYSTEMS = [*algorithms.specs(), "osgp", "diloco", "damped-pipesgd", "lasgd+bfloat16", "lasgd+2bit"]
NEED_MPI = ("adpsgd", "preduce", "easgd", "parameter-server")
NEED_LARGEST_MATRIX = ("powersgd",)
"""The systems that are documented to need a copy of the largest matrix too."""
NUM_HOSTS, TOLERANCE = 2, 1.1
PROCESS_BYTES = 600e6
RETURN_FREED_MEMORY = {"MALLOC_MMAP_THRESHOLD_": str(1 << 20), "THP_MEM_ALLOC_ENABLE": "1"}
"""The first keeps freed memory out of the peak. The second makes torch use huge pages, which saves time."""
Row = dict[str, Any]


def shapes_of(size: str) -> list[list[int]]:
    """Returns the shapes of the parameters of a GPT-2 model, without its normalisation layers."""
    width, num_layers = SIZES[size]
    matrices = [[width, 3 * width], [width, width], [width, 4 * width], [4 * width, width]]
    layer = [shape for matrix in matrices for shape in (matrix, matrix[1:])]
    return [[50257, width], [1024, width], *layer * num_layers]


def documented_copies(system: str) -> float:
    algorithm, settings = algorithm_of(system)
    return algorithms.spec(algorithm).memory_model_sizes(settings_of(algorithm, settings))


def num_own_copies(system: str, size: str) -> int:
    """Returns how many of the weights and the gradients are ordinary tensors. See `memory_rank.Tensors`."""
    if size != "1B":
        return 2
    return int(algorithm_of(system)[0] == "powersgd")  # It frees the gradients to reuse their memory.


def obstacle(system: str, size: str, backend: str, available_bytes: float) -> str:
    """Returns why a case cannot be measured, or an empty string."""
    if backend != "mpi" and algorithm_of(system)[0] in NEED_MPI:
        return "needs MPI"
    copies = TOLERANCE * documented_copies(system) + num_own_copies(system, size)
    num_bytes = NUM_HOSTS * (copies * 4 * sum(map(prod, shapes_of(size))) + PROCESS_BYTES)
    return "does not fit" if num_bytes + RESERVE_BYTES > available_bytes else ""


def measure(hostfile: Path, size: str, backend: str, systems: Sequence[str]) -> Iterator[Row]:
    """Yields each system's copies, or a note in their place. After a failure, a new job measures the other systems."""
    available, left = psutil.virtual_memory().available, []
    for system in systems:
        if note := obstacle(system, size, backend, available):
            yield {"system": system, "copies": "", "note": note}
        else:
            left.append(system)
    variables = {**RETURN_FREED_MEMORY, "PUSHREDUCE_BACKEND": backend}
    while left:
        job = {
            "shapes": shapes_of(size),
            "systems": {system: num_own_copies(system, size) for system in left},
        }
        try:
            for (row,) in rank_jobs.measure(hostfile, "experiments.real_size.memory_rank", job, variables):
                left.remove(row["system"])
                yield row | {"note": ""}
        except ValueError:
            if not left:
                raise
            yield {"system": left.pop(0), "copies": "", "note": "failed"}


def is_bad(row: Row) -> bool:
    allowed = float(row["documented_copies"])
    if row["system"] in NEED_LARGEST_MATRIX:
        sizes = list(map(prod, shapes_of(row["size"])))
        allowed += max(sizes) / sum(sizes)
    return row["note"] == "failed" or float(row["copies"] or 0) > TOLERANCE * allowed


def table_of(rows: Sequence[Row]) -> str:
    """Returns a table with a row per system. Figures above the tolerance are bold."""
    cells = {}
    for row in rows:
        text = row["note"] or f"{float(row['copies']):.2f}"
        cells[row["system"], row["size"], row["backend"]] = f"**{text}**" if is_bad(row) else text
    columns = [(s, b) for s in SIZES for b in BACKENDS if any(key[1:] == (s, b) for key in cells)]
    documented = {row["system"]: f"{float(row['documented_copies']):g}" for row in rows}
    for system in documented.keys() & NEED_LARGEST_MATRIX:
        documented[system] += " + largest matrix"
    lines = [
        [f"`{system}`", documented[system], *(cells.get((system, *each), "") for each in columns)]
        for system in dict.fromkeys([*SYSTEMS, *documented])
        if system in documented
    ]
    headings = [f"{size[:-1]} {size[-1]}, {BACKENDS[backend]}" for size, backend in columns]
    return markdown_table(["System", "Documented", *headings], lines)


def report(folder: Path) -> None:
    write_table(folder / "memory.md", table_of(read_rows(folder / "memory.csv")))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=["124M", "1B"])
    parser.add_argument(
        "--systems", nargs="+", default=SYSTEMS, help="NAME or NAME+COMPRESSION (default: %(default)s)"
    )
    parser.add_argument("--backends", nargs="+", choices=BACKENDS, default=list(BACKENDS))
    parser.add_argument("--output", type=Path, help="the directory of the results (default: runs/real_size)")
    arguments = parser.parse_args()
    commit, has_bad_case = find_commit(), False
    try:
        documented = {system: documented_copies(system) for system in arguments.systems}
        with (
            own_results.beside(
                HERE, ["memory.csv", "memory.md"], publish=arguments.publish, output=arguments.output
            ) as folder,
            emulated_cluster.hosts(f"memory_{os.getpid()}", NUM_HOSTS, FAST_LINK_MBIT, 1) as hostfile,
        ):
            for size, backend in ((s, b) for s in arguments.sizes for b in arguments.backends):
                for row in measure(hostfile, size, backend, list(documented)):
                    row = {"size": size, "backend": backend, **row}
                    row |= {"documented_copies": documented[row["system"]], "commit": commit}
                    replace_rows(folder / "memory.csv", [row], ("size", "backend", "system"))
                    report(folder)
                    has_bad_case |= is_bad(row)
                    print(size, backend, row["system"], row["note"] or f"{row['copies']:.2f}", flush=True)
    except ValueError as error:
        parser.exit(2, f"error: {error}\n")
    parser.exit(int(has_bad_case))


if __name__ == "__main__":
    main()
