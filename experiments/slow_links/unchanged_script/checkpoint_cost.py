"""Measures what it costs to share a checkpoint every 500 steps under `run --ddp`. It needs root and 30 minutes.

python -m experiments.slow_links.unchanged_script.checkpoint_cost
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from statistics import median

from experiments.harness import own_results, timing
from experiments.harness.checkout import ROOT
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.changing_hosts.train_hosts import SECRET
from experiments.slow_links.unchanged_script import saving_ddp_job
from experiments.slow_links.unchanged_script.saving_ddp_job import EXCLUDED, FOLDERS, IN_BACKGROUND, WAITING

HERE = Path(__file__).parent
_NUM_WEIGHTS = 250_000
_RATE = "20mbit"
_PASS_SECONDS = 0.03
"""It is well below the 0.1 s in which the link carries 8 bits per weight, so that the link sets the pace."""
_STEPS_OF_PERIOD = 500
_NUM_TURNS = 3
_HOST_COUNTS = (2, 4)


def _periods(num_hosts: int) -> dict[str, list[float]]:
    """Runs the job once on hosts with private folders, and returns the seconds of each period."""
    words = ["env", f"PUSHREDUCE_SECRET={SECRET}", "OMP_NUM_THREADS=1", f"PYTHONPATH={ROOT}", sys.executable]
    words += [
        "-m",
        "pushreduce",
        "run",
        "--ddp",
        "--hosts",
        ",".join(f"node{host}" for host in range(num_hosts)),
    ]
    words += ["--algorithm", "allreduce", "--setting", "compression=8bit", "-m", saving_ddp_job.__name__]
    words += map(str, [_NUM_WEIGHTS, _PASS_SECONDS, _STEPS_OF_PERIOD, _NUM_TURNS])
    cluster = Emulated("saving")
    with tempfile.TemporaryDirectory() as scratch:
        try:
            cluster.up("--hosts", str(num_hosts), "--rate", _RATE)
            processes = []
            for host in map(str, range(num_hosts)):
                (folder := Path(scratch, host)).mkdir()
                (folder / ".pushreduceignore").write_text(FOLDERS[EXCLUDED])
                processes.append(cluster.start("run", "--host", host, "--", *words, cwd=folder))
            results = [cluster.finish(process, 1800) for process in processes]
        finally:
            cluster.remove()
    for done in results:
        sys.stderr.write(done.stderr)
        done.check_returncode()
    periods: dict[str, list[float]] = json.loads(results[0].stdout)
    return periods


def _table() -> str:
    lines = []
    for num_hosts in _HOST_COUNTS:
        periods = _periods(num_hosts)
        line = [num_hosts, f"{1000 * median(periods[EXCLUDED]) / _STEPS_OF_PERIOD:.0f}"]
        for way in (WAITING, IN_BACKGROUND):
            losses = [
                100 * (own / plain - 1) for own, plain in zip(periods[way], periods[EXCLUDED], strict=True)
            ]
            line.append(timing.median_and_range(losses, 1))
        lines.append(line)
    return markdown_table(["Hosts", "Step, ms", "Longer with a barrier, %", "Longer without one, %"], lines)


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    with own_results.beside(HERE, ["checkpoint_cost.md"], publish=arguments.publish) as folder:
        write_table(folder / "checkpoint_cost.md", _table())


if __name__ == "__main__":
    main()
