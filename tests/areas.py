"""Divides the test files into the areas that `scripts/test.sh --all` takes.

python tests/areas.py names [AREA ...]       prints these areas or all of them, and refuses an unknown one
python tests/areas.py files AREA ... KIND    prints the files of one kind, area by area
"""

from __future__ import annotations

import sys
from fnmatch import fnmatchcase
from pathlib import Path

TESTS = Path(__file__).resolve().parent

AREAS = {
    "ssh": "*ssh*",
    "ddp": "*ddp*",
    "join": "*join* unit/algorithms/membership/*",
    "trainers": "conformance/* *run_properties* *trainer* *lightning*",
    "run": (
        "end_to_end/test_run* multi_host/test_run* unit/run/test_run* *unchanged_jobs* *attached* *encrypted* "
        "*agent* *earlier_states*"
    ),
    "compatibility": "compatibility/*",
    "gpu": "*gpu* *nccl* *host_devices*",
    "auto": "*_auto.py *automatic* *forecast*",
    "algorithms": "parallel/* unit/algorithms/* unit/compression/*",
    "ranks": "",
    "torch": "*torch_backend* *torch_distributed* *torchrun* *shard* *distributed_checkpoint*",
    "mpi": "*/mpi/* *mpirun* *mailbox* *horovod* end_to_end/test_sgp* end_to_end/test_startup.py",
    "hosts": "multi_host/* unit/cluster/* unit/run/*",
    "manual": "unit/project/* end_to_end/test_documents.py *examples* *first_hour* *installed_package* *combinations*",
    "experiments": "unit/experiment_code/* unit/sweep/* *soak* *benchmark*",
    "simulation": "*simulat* *test_plan* *calibrate* *replay* *self_test*",
    "workloads": "unit/workloads/* *fine_tuning* *imagenet*",
    "train": "unit/training/* end_to_end/*",
    "library": "*",
}
"""Shell patterns for paths below `tests/`. A file belongs to the first area that matches, so the last takes the rest.

The script also runs all of `parallel/` on real ranks: over MPI in `ranks`, and over torch.distributed in `torch`.
"""
KINDS = {
    "mailbox": "mailbox/*",
    "multi_host": "multi_host/*",
    "soak": "end_to_end/test_soak.py",
    "in_process": "unit/* parallel/*",
    "commands": "*",
}
"""The ways in which the script starts a file, in the same form."""


def first_match(table: dict[str, str], file: str) -> str:
    """Returns the area or the kind of a file below `tests/`."""
    return next(
        name
        for name, patterns in table.items()
        if any(fnmatchcase(file, pattern) for pattern in patterns.split())
    )


def all_files() -> list[str]:
    """Returns the files that pytest would collect, as paths below `tests/`."""
    paths = {*TESTS.rglob("test_*.py"), *TESTS.rglob("*_test.py")}
    return sorted(path.relative_to(TESTS).as_posix() for path in paths)


def area_of(file: str) -> str:
    # The script starts the mailbox's folder as a whole, so its files cannot go to different areas.
    return "mpi" if first_match(KINDS, file) == "mailbox" else first_match(AREAS, file)


def main(request: str, *words: str) -> None:
    if request == "files":
        *chosen, kind = words
        files = [file for file in all_files() if area_of(file) in chosen and first_match(KINDS, file) == kind]
        for file in sorted(files, key=lambda file: chosen.index(area_of(file))):
            print(f"tests/{file}")
        return
    for word in words:
        if word not in AREAS:
            print(f"error: there is no area {word!r}: choose from {', '.join(AREAS)}", file=sys.stderr)
            sys.exit(2)
    print("\n".join(dict.fromkeys(words or AREAS)))


if __name__ == "__main__":
    main(*sys.argv[1:])
