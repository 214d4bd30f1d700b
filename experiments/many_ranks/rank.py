"""Runs a program as one rank, and writes what each phase of the job has cost it.

    python rank.py FOLDER src/train.py [OPTION ...]

The costs go to FOLDER/PID.json. `real_ranks.py` puts this file between the launcher and the program.
"""

from __future__ import annotations

import ctypes
import json
import os
import pickle
import runpy
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil

_counts: Counter[str] = Counter()
_costs: dict[str, Counter[str]] = defaultdict(Counter)
_booked: Counter[str] = Counter()


def _counting(function: Callable[..., Any], name: str, size: Callable[[Any], int] = lambda _: 1) -> Any:
    def counted(first: Any, *arguments: Any, **keywords: Any) -> Any:
        _counts[name] += size(first)
        return function(first, *arguments, **keywords)

    return counted


def _count_files(event: str, _arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir"):
        _counts["files"] += 1
    elif event == "subprocess.Popen":
        _counts["processes"] += 1


def _book(phase: str) -> None:
    """Books all costs since the last call."""
    now = Counter({**_counts, "cpu_seconds": time.process_time()})
    _costs[phase].update(now - _booked)
    _booked.clear()
    _booked.update(now)


def _follow_phases() -> None:
    """Books the costs whenever the program's own account books its time."""
    from pushreduce.communication.runtime.accounting import Account

    add = Account._add

    def add_and_book(account: Account, phase: Any, seconds: float, num_bytes: int) -> None:
        add(account, phase, seconds, num_bytes)
        _book(phase)
        if phase == "checkpoints":
            _costs["memory"]["private_bytes"] = _costs["memory"]["private_bytes"] or _private_bytes()

    Account._add = add_and_book


def _private_bytes() -> int:
    return psutil.Process().memory_full_info().uss


def main() -> None:
    folder, sys.argv = Path(sys.argv[1]), sys.argv[2:]
    # Both mpi4py and the communicator pickle one object for an all-gather, and unpickle those of all ranks.
    pickle.dumps = _counting(pickle.dumps, "gathers")
    pickle.loads = _counting(pickle.loads, "gathered_bytes", len)
    sys.addaudithook(_count_files)
    _follow_phases()
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as ending:
        from mpi4py import MPI

        (folder / f"{os.getpid()}.json").write_text(json.dumps(_costs))
        MPI.Finalize()
        sys.stdout.flush()
        # Python's own clean-up writes to most pages that the forks share, so all ranks would copy them at once.
        ctypes.CDLL(None).exit(ending.code)


if __name__ == "__main__":
    main()
