"""Trains every task of the suite with every rule on a simulated cluster, and writes the tables and the figure.

    python -m experiments.task_suite.run
    python -m experiments.task_suite.run --tasks lora --rules auto-0.25 --seeds 0

Runs that are in results.csv are repeated only if their rule has changed, so the command can be stopped and resumed.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import yaml

from experiments.harness.checkout import ROOT
from experiments.harness.table_files import write_rows
from experiments.task_suite import data
from experiments.task_suite.plan import (
    HERE,
    LATENCY_SECONDS,
    RULES,
    STEP_SECONDS,
    TASKS,
    UNTRAINED,
    planned_runs,
)
from experiments.task_suite.report import RESULTS, read_results, write_report
from pushreduce.training.reporting.metrics import read_records
from pushreduce.training.reporting.summary import read_summary

_TIMEOUT_SECONDS = 4 * 3600
_ENVIRONMENT = {"OMP_NUM_THREADS": "1", "MALLOC_TRIM_THRESHOLD_": str(1 << 32), "MALLOC_MMAP_MAX_": "0"}
"""Each run takes one core, and reuses freed memory to avoid page faults."""


def train(task_name: str, rule_name: str, seed: int) -> None:
    """Makes one run and adds its row to results.csv. Only the run's small files are kept."""
    task, rule, results = TASKS[task_name], RULES[rule_name], read_results()
    stored = results.get((task_name, rule_name, seed))
    if stored and rule.has_made(stored["options"], task.num_workers):
        return
    folder = ROOT / "runs" / "task_suite" / f"{task_name}-{rule_name}-seed{seed}"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    # The untrained run finds the number of parameters, and its own link does not matter.
    num_parameters = 1e6 if rule_name == UNTRAINED else float(results[task_name, UNTRAINED, 0]["parameters"])
    traffic = 2 * (task.num_workers - 1) / task.num_workers
    cluster = {
        "num_hosts": task.num_workers,
        "link_bits_per_second": rule.link_bits * num_parameters * traffic / STEP_SECONDS,
        "latency_seconds": LATENCY_SECONDS,
        "step_seconds": STEP_SECONDS,
    }
    (folder / "cluster.yaml").write_text(yaml.safe_dump(cluster))
    command = [
        sys.executable,
        "-m",
        "pushreduce",
        "simulate",
        "--cluster",
        str(folder / "cluster.yaml"),
        "--",
    ]
    command += ["--settings", str(HERE / "tasks" / task.settings), "--seed", str(seed)]
    command += ["--run-dir", str(folder / "run"), *f"{task.options} {rule.options}".split()]
    finished = subprocess.run(
        command,
        cwd=ROOT,
        env=os.environ | _ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_SECONDS,
    )
    if finished.returncode:
        raise RuntimeError(f"{folder.name} failed:\n{finished.stdout}{finished.stderr}")
    row = {"task": task_name, "rule": rule_name, "seed": seed, **row_of(folder / "run", rule.options)}
    for name in ("checkpoints", "model"):
        shutil.rmtree(folder / "run" / name, ignore_errors=True)
    (folder / "run" / "model.pt").unlink()
    with (HERE / "plan.py").open() as lock:  # Several of these commands may run at once.
        fcntl.flock(lock, fcntl.LOCK_EX)
        rows = read_results() | {(task_name, rule_name, seed): row}
        write_rows(RESULTS.with_suffix(".new"), [rows[key] for key in sorted(rows)], list(row), num_digits=5)
        RESULTS.with_suffix(".new").replace(RESULTS)
    print(f"{folder.name}: loss {row['validation_loss']:.4f} with {row['options']}", flush=True)


def row_of(run: Path, options: str) -> dict[str, Any]:
    """Returns the results of a finished run that was started with `options`."""
    summary, log = read_summary(run), (run / "log.txt").read_text()
    steps = [each for each in read_records(run / "metrics.rank0.jsonl") if each["kind"] == "step"]
    num_parameters = int(re.findall(r"\(([\d,]+) parameters\)", log)[0].replace(",", ""))
    return {
        "options": next(iter(re.findall(r"auto chose `(.+?)`", log)), options),
        "parameters": num_parameters,
        "steps": len(steps),
        "validation_loss": summary["validation_loss"],
        "bits": 8 * sum(each["bytes_sent"] for each in steps) / len(steps) / num_parameters,
        "blocked_share": sum(each["blocked_seconds"] for each in steps) / steps[-1]["wall_seconds"],
        "commit": summary["commit"],
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--tasks", nargs="+", choices=list(TASKS), default=list(TASKS))
    parser.add_argument("--rules", nargs="+", choices=list(RULES), default=list(RULES))
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--jobs", type=int, default=2, help="the number of runs at a time, each on one core")
    arguments = parser.parse_args()
    data.prepare()
    runs = [run for run in planned_runs() if run[0] in arguments.tasks]
    first = [run for run in runs if run[1] == UNTRAINED]
    chosen = [run for run in runs if run[1] in arguments.rules and run[2] in arguments.seeds]
    for batch in (first, chosen):
        with ThreadPoolExecutor(arguments.jobs) as pool:
            futures = [pool.submit(train, *run) for run in batch]
        for future in futures:
            future.result()
    write_report()


if __name__ == "__main__":
    main()
