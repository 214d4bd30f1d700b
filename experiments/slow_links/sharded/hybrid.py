"""Times a small Llama with hybrid sharding on two emulated hosts, each with two ranks on one core. It needs root.

python -m experiments.slow_links.sharded.hybrid
python -m experiments.slow_links.sharded.hybrid --links unlimited
"""

from __future__ import annotations

import json
import os
import secrets
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

from experiments.harness import own_results
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, write_table

HERE = Path(__file__).parent
_TORCHRUN_OPTIONS = "--nnodes 2 --master-addr node0 --nproc-per-node 2"

type Result = dict[str, float]


class _Case(NamedTuple):
    title: str
    options: str | None
    """Those of `run`, or None for torchrun."""
    arguments: str
    """Those of the job."""


def _start(cluster: Emulated, folder: Path, case: _Case, *pipes: Path) -> Callable[[], Result]:
    """Starts a job on both hosts, and returns a function that waits for its result."""
    job = str(HERE / "llama_job.py"), *case.arguments.split(), *map(str, pipes)
    variables = "OMP_NUM_THREADS=1", "GLOO_SOCKET_IFNAME=eth0", f"PUSHREDUCE_SECRET={secrets.token_hex(16)}"
    hosts = []
    for host in "01":
        launcher = f"pushreduce run --ddp --hosts node0 --processes 2 {case.options}"
        if case.options is None:
            launcher = f"torch.distributed.run {_TORCHRUN_OPTIONS} --node-rank {host}"
        place = "env", "-C", tempfile.mkdtemp(dir=folder), *variables, "taskset", "-c", host
        hosts.append(
            cluster.start("run", "--host", host, "--", *place, sys.executable, "-m", *launcher.split(), *job)
        )

    def result() -> Result:
        first, _ = [cluster.finish(each, 600) for each in hosts]
        if first.returncode:
            raise SystemExit(first.stderr)
        return dict(json.loads(first.stdout.partition("RESULT ")[2].splitlines()[0]))

    return result


def _one_after_another(cluster: Emulated, folder: Path, cases: Sequence[_Case]) -> list[Result]:
    return [_start(cluster, folder, case)() for case in cases]


def _step_by_step(cluster: Emulated, folder: Path, cases: Sequence[_Case]) -> list[Result]:
    """Lets the jobs take their steps in turn, because the machine's speed drifts by more than they differ."""
    pipes = [folder / f"pipe-{place}" for place in range(len(cases))]
    for pipe in pipes:
        os.mkfifo(pipe)
    with open(pipes[0], "r+b", buffering=0) as first:
        first.write(b".")
        results = [
            _start(cluster, folder, case, pipes[place - 1], pipes[place]) for place, case in enumerate(cases)
        ]
        return [result() for result in results]


_LINKS = {
    "30mbit": (
        _one_after_another,
        [
            _Case("`torchrun`, in bfloat16", None, "bfloat16 1 4"),
            _Case("`torchrun`", None, "float32 1 2"),
            _Case("`run --ddp`", "", "float32 26 8"),
        ],
    ),
    "unlimited": (
        _step_by_step,
        [
            _Case("`torchrun`", None, "float32 4 30"),
            _Case("`run --ddp --trusted-network`", "--trusted-network", "float32 4 30"),
        ],
    ),
}
"""How the cases of each link take turns, and those cases. The first is the reference."""


def _spread(values: list[float]) -> str:
    return f"{median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def _table(rate: str, num_runs: int) -> str:
    measure, cases = _LINKS[rate]
    cluster = Emulated("hybrid")
    cluster.up("--hosts", "2", "--rate", rate)
    runs = []
    try:
        for _ in range(num_runs):
            with tempfile.TemporaryDirectory() as folder:
                runs.append(measure(cluster, Path(folder), cases))
    finally:
        cluster.remove()
    lines = []
    for place, case in enumerate(cases):
        seconds = [run[place]["seconds"] for run in runs]
        ratios = [run[0]["seconds"] / run[place]["seconds"] for run in runs]
        num_bytes = median(run[place]["bytes"] for run in runs)
        is_same = all(run[place]["checksum"] == run[0]["checksum"] for run in runs)
        lines.append(
            [case.title, _spread(seconds), _spread(ratios), f"{num_bytes:.2f}", "yes" if is_same else "no"]
        )
    return markdown_table(["Launcher", "Step in s", "Speed-up", "Bytes per weight", "Same weights"], lines)


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--links", nargs="+", choices=list(_LINKS), default=list(_LINKS))
    parser.add_argument("--num-runs", type=int, default=3)
    arguments = parser.parse_args()
    names = [f"{rate}.md" for rate in arguments.links]
    with own_results.beside(HERE, names, publish=arguments.publish) as folder:
        for rate, name in zip(arguments.links, names, strict=True):
            write_table(folder / name, _table(rate, arguments.num_runs))


if __name__ == "__main__":
    main()
