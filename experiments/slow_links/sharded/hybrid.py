"""Times a small Llama with hybrid sharding on two emulated hosts, each with two ranks on one core. It needs root.

python -m experiments.slow_links.sharded.hybrid
"""

from __future__ import annotations

import json
import secrets
import sys
import tempfile
from pathlib import Path
from statistics import median

from experiments.harness import own_results
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, write_table

HERE = Path(__file__).parent
_TORCHRUN_OPTIONS = "--nnodes 2 --master-addr node0 --nproc-per-node 2"
_SLOW = "30mbit"
_CASES = {
    (_SLOW, "`torchrun`, in bfloat16"): (None, "bfloat16", 1, 4),
    (_SLOW, "`torchrun`"): (None, "float32", 1, 2),
    (_SLOW, "`run --ddp`"): ("", "float32", 26, 8),
    ("unlimited", "`torchrun`"): (None, "float32", 6, 12),
    ("unlimited", "`run --ddp --trusted-network`"): ("--trusted-network", "float32", 6, 12),
}
"""The options of `run`, or None for torchrun, and the job's arguments. The first case of a link is its reference."""


def _measure(cluster: Emulated, options: str | None, *arguments: object) -> dict[str, float]:
    job = [str(HERE / "llama_job.py"), *map(str, arguments)]
    variables = "OMP_NUM_THREADS=1", "GLOO_SOCKET_IFNAME=eth0", f"PUSHREDUCE_SECRET={secrets.token_hex(16)}"
    with tempfile.TemporaryDirectory() as folder:
        hosts = []
        for host in "01":
            launcher = f"pushreduce run --ddp --hosts node0 --processes 2 {options}"
            if options is None:
                launcher = f"torch.distributed.run {_TORCHRUN_OPTIONS} --node-rank {host}"
            place = "env", "-C", folder, *variables, "taskset", "-c", host
            command = *place, sys.executable, "-m", *launcher.split(), *job
            hosts.append(cluster.start("run", "--host", host, "--", *command))
        first, _ = [cluster.finish(each, 600) for each in hosts]
    if first.returncode:
        raise SystemExit(first.stderr)
    result: dict[str, float] = json.loads(first.stdout.partition("RESULT ")[2].splitlines()[0])
    return result


def _spread(values: list[float]) -> str:
    return f"{median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--num-runs", type=int, default=3)
    arguments = parser.parse_args()
    cluster = Emulated("hybrid")
    lines = []
    for rate in dict.fromkeys(rate for rate, _ in _CASES):
        cases = {title: case for (its_rate, title), case in _CASES.items() if its_rate == rate}
        cluster.up("--hosts", "2", "--rate", rate)
        try:
            runs = [[_measure(cluster, *case) for case in cases.values()] for _ in range(arguments.num_runs)]
        finally:
            cluster.remove()
        for place, title in enumerate(cases):
            seconds = [run[place]["seconds"] for run in runs]
            ratios = [run[0]["seconds"] / run[place]["seconds"] for run in runs]
            is_same = all(run[place]["checksum"] == run[0]["checksum"] for run in runs)
            num_bytes = median(run[place]["bytes"] for run in runs)
            lines.append(
                [
                    rate,
                    title,
                    _spread(seconds),
                    _spread(ratios),
                    f"{num_bytes:.2f}",
                    "yes" if is_same else "no",
                ]
            )
    headings = ["Link", "Launcher", "Step in s", "Speed-up", "Bytes per weight", "Same weights"]
    with own_results.beside(HERE, ["hybrid.md"], publish=arguments.publish) as folder:
        write_table(folder / "hybrid.md", markdown_table(headings, lines))


if __name__ == "__main__":
    main()
