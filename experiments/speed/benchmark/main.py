"""Measures the speed and memory of pushreduce, and prints each result next to its target.

    scripts/benchmark                                              all parts, about 15 minutes on two cores
    scripts/benchmark loop|allreduce|memory|overhead|checks|put    one part

Run it in the activated environment (scripts/setup.sh) on an idle machine. Each part is a module of
this package and is launched with the environment's mpirun. The results go to results.csv in --output, and
every pair, the commands, the versions and the hardware go to log.jsonl. The exit code is 0 if everything was measured,
even if a target was missed.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, TextIO

from experiments.harness import timing
from experiments.harness.checkout import python_path
from experiments.harness.table_files import write_rows

PACKAGE = "experiments.speed.benchmark"
TIMEOUT_SECONDS = 240
# Without these settings, glibc may return thousands of pages to the system and fault them in again at every step,
# depending on the order of frees. That adds 20 to 30 % to a small model's step, in either of two equal loops.
KEEP_FREED_MEMORY = {"MALLOC_MMAP_THRESHOLD_": str(1 << 25), "MALLOC_TRIM_THRESHOLD_": str(1 << 30)}
# Without this setting, the peak would include memory that was freed long before.
RETURN_FREED_MEMORY = {"MALLOC_MMAP_THRESHOLD_": str(1 << 20)}
BOUNDS = {
    "images/s, loop over bare": (">=", 0.97),
    "SGD-AR over Horovod": (">=", 0.97),
    "extra memory, model sizes": ("<=", 2.0),
    "extra memory, tau 1, after steps": ("<=", 4.0),
    "step() over compute": ("<=", 0.03),
    "checks, % of compute": ("<=", 1.0),
    "the same, with its writing": (">=", 0.90),
}
COLUMNS = (
    "figure", "algorithm", "model", "batch_size", "num_ranks", "median", "ci_low", "ci_high", "min", "max", "n",
    "a_step_ms", "b_step_ms", "bound", "verdict", "commit",
)  # fmt: skip


def main() -> None:
    """Runs the requested parts."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", nargs="?", choices=["all", *PARTS], default="all")
    parser.add_argument(
        "--pairs", type=int, help="pairs of blocks per result, an even number (default: 16 to 40)"
    )
    parser.add_argument(
        "--repeats", type=int, default=3, help="repetitions of the memory benchmark (default: %(default)s)"
    )
    parser.add_argument(
        "--output",
        type=Path,
        default=Path("runs/benchmark"),
        help="directory for the results (default: %(default)s)",
    )
    arguments = parser.parse_args()
    if arguments.pairs is not None and (arguments.pairs < 2 or arguments.pairs % 2):
        parser.error("--pairs must be even and at least 2, so that both orders are timed equally often")
    from experiments.harness.machine import describe_machine
    from experiments.speed.benchmark import workbench  # imports torch

    arguments.output.mkdir(parents=True, exist_ok=True)
    facts = describe_machine()
    results: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory() as directory, (arguments.output / "log.jsonl").open("w") as log:
        workbench.write_data(Path(directory))
        log.write(json.dumps(facts) + "\n")
        bench = Bench(Path(directory), log, arguments.pairs, arguments.repeats)
        for name, part in PARTS.items():
            if arguments.part in (name, "all"):
                print(f"{name} ...", file=sys.stderr, flush=True)
                results += part(bench)
        log.write(json.dumps({"load_average_at_the_end": os.getloadavg()}) + "\n")
    judge(results, facts)
    write_rows(arguments.output / "results.csv", results, COLUMNS, num_digits=5)
    print_table(results, facts)
    print(f"\n{arguments.output / 'results.csv'}")


def judge(results: list[dict[str, Any]], facts: dict[str, Any]) -> None:
    """Adds its commit, target and verdict to each result."""
    for result in results:
        result["commit"] = facts["commit"]
        result["bound"], result["verdict"] = timing.judge(result["median"], BOUNDS.get(result["figure"]))


class Bench:
    """Launches the benchmark modules and reads their results."""

    def __init__(self, directory: Path, log: TextIO, pairs: int | None, repeats: int) -> None:
        self.directory, self.log, self.pairs, self.repeats = directory, log, pairs, repeats

    def run(
        self,
        piece: str,
        num_ranks: int,
        environment: dict[str, str],
        *,
        pairs: int = 2,
        steps: int,
        **options: Any,
    ) -> list[dict[str, Any]]:
        """Runs the module `piece` with `steps` steps per block, and returns the results that it prints."""
        options |= {"pairs": self.pairs or pairs, "steps": steps, "directory": self.directory}
        words = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
        launcher = ["mpirun", "-np", str(num_ranks)] if num_ranks > 1 else []
        command = [*launcher, sys.executable, "-m", f"{PACKAGE}.{piece}", *words]
        start, load = timing.now(), os.getloadavg()
        output = run_in_group(command, {**os.environ, **python_path(), **environment})
        figures = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
        if not figures:
            raise SystemExit(f"benchmark: {' '.join(command)} printed no results. Its output was:\n{output}")
        shown = [*launcher, "python", "-m", f"{PACKAGE}.{piece}", *words[:-1], "--directory=DIR"]
        run = {"command": shown, "environment": environment, "load_average": load}
        self.log.write(json.dumps({**run, "seconds": timing.now() - start, "figures": figures}) + "\n")
        self.log.flush()
        return [{key: value for key, value in figure.items() if key != "values"} for figure in figures]


def measure_loop(bench: Bench) -> list[dict[str, Any]]:
    """Compares the training loop with a bare loop, on one worker."""
    return [
        figure
        for algorithm in ("lasgd", "allreduce")
        for batch_size, steps in ((32, 10), (128, 4))
        for figure in bench.run(
            "loop", 1, KEEP_FREED_MEMORY, algorithm=algorithm, batch_size=batch_size, pairs=40, steps=steps
        )
    ]


def measure_allreduce(bench: Bench) -> list[dict[str, Any]]:
    """Compares SGD-AR with Horovod and DDP, on two ranks."""
    return [
        figure
        for model, batch_size, pairs, steps in (
            ("cnn", 32, 40, 5),
            ("cnn", 128, 20, 2),
            ("resnet18-cifar", 4, 16, 1),
        )
        for figure in bench.run(
            "allreduce",
            2,
            KEEP_FREED_MEMORY,
            model=model,
            batch_size=batch_size,
            pairs=pairs,
            steps=steps,
            warm_up=4,
        )
    ]


def measure_memory(bench: Bench) -> list[dict[str, Any]]:
    """Measures the peak memory of each variant minus that of the bare loop, in model sizes, on the largest rank."""

    peaks: dict[tuple[str, int], list[dict[str, float]]] = {}
    variants = [(name, 5) for name in ("bare", "lasgd", "allreduce", "horovod", "sgp")]
    # The larger model shows whether the excess over two model sizes grows with the model.
    variants += [("bare", 10), ("lasgd", 10)]
    for _ in range(bench.repeats):
        for name, layers in variants:
            (line,) = bench.run("memory", 2, RETURN_FREED_MEMORY, algorithm=name, layers=layers, steps=6)
            by_rank = line["peaks_by_rank"]
            sizes = {key: max(p[key] for p in by_rank) / line["model_bytes"] for key in by_rank[0]}
            peaks.setdefault((name, layers), []).append(sizes)
    results = []
    for name, layers, phase, figure in (
        ("lasgd", 5, "training", "extra memory, model sizes"),
        ("lasgd", 10, "training", "extra memory, model sizes"),
        ("lasgd", 5, "evaluation", "extra memory, evaluation"),
        ("allreduce", 5, "training", "extra memory, SGD-AR"),
        ("allreduce", 5, "evaluation", "extra memory, evaluation"),
        ("horovod", 5, "training", "extra memory, Horovod's optimizer"),
        ("sgp", 5, "pss", "extra memory, tau 1, after steps"),
        ("sgp", 5, "private", "of it private"),
    ):
        extra = [
            sizes[phase] - bare["training" if phase == "evaluation" else phase]
            for sizes, bare in zip(peaks[name, layers], peaks["bare", layers], strict=True)
        ]
        facts = {"algorithm": name, "model": f"{20 * layers} MB linear", "batch_size": 8, "num_ranks": 2}
        results.append({"figure": figure, **facts, **timing.describe(extra)})
    return results


def measure_overhead(bench: Bench) -> list[dict[str, Any]]:
    """Measures how the time of a step is divided."""
    return [
        figure
        for num_ranks in (1, 2)
        for algorithm in ("lasgd", "allreduce")
        for figure in bench.run(
            "overhead", num_ranks, KEEP_FREED_MEMORY, algorithm=algorithm, batch_size=32, pairs=20, steps=20
        )
    ]


def measure_checks(bench: Bench) -> list[dict[str, Any]]:
    """Measures the checks that `DistributedOptimizer` makes in every step, at realistic model sizes."""
    return [
        figure
        for model, batch_size in (("resnet50", 4), ("gpt2", 2))
        for algorithm in ("lasgd", "sgp", "pipesgd", "allreduce")
        for figure in bench.run(
            "checks",
            2,
            {},
            algorithm=algorithm,
            model=model,
            batch_size=batch_size,
            pairs=5,
            steps=1,
            warm_up=3,
        )
    ]


def measure_put(bench: Bench) -> list[dict[str, Any]]:
    """Compares the mailbox with raw MPI, on two ranks."""
    return bench.run("put", 2, KEEP_FREED_MEMORY, pairs=40, steps=1)


PARTS = {
    "loop": measure_loop,
    "allreduce": measure_allreduce,
    "memory": measure_memory,
    "overhead": measure_overhead,
    "checks": measure_checks,
    "put": measure_put,
}


def run_in_group(command: list[str], environment: dict[str, str]) -> str:
    """Returns the standard output of `command`. On a timeout or an interrupt, its process group is killed."""
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        try:
            output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
        except BaseException as error:
            os.killpg(process.pid, signal.SIGKILL)
            if isinstance(error, subprocess.TimeoutExpired):
                raise SystemExit(f"benchmark: {' '.join(command)} took over {TIMEOUT_SECONDS} s") from None
            raise
    if process.returncode:
        raise SystemExit(f"benchmark: {' '.join(command)} exited with code {process.returncode}")
    return output


def print_table(results: list[dict[str, Any]], facts: dict[str, Any]) -> None:
    """Prints one line per result."""
    rows = [
        [
            "figure",
            "algorithm",
            "model",
            "batch",
            "ranks",
            "median",
            "95 % interval",
            "min..max",
            "n",
            "bound",
            "",
        ]
    ]
    for r in results:
        interval, span = (f"{r[a]:.3f}..{r[b]:.3f}" for a, b in (("ci_low", "ci_high"), ("min", "max")))
        names = (r["algorithm"], r.get("model", "cnn"), r["batch_size"], r["num_ranks"])
        rows.append(
            [
                r["figure"],
                *map(str, names),
                f"{r['median']:.3f}",
                interval,
                span,
                str(r["n"]),
                r["bound"],
                r["verdict"],
            ]
        )
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    for row in rows:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())
    print(f"\n{facts['processor']}, {facts['cores']} cores, torch {facts['torch']}, commit {facts['commit']}")


if __name__ == "__main__":
    main()
