"""Times what a lost host and an outage cost a job on two hosts. It needs root and 5 minutes.

python -m experiments.slow_links.unchanged_script.costs
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from experiments.harness import own_results
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.unchanged_script.hosts import RunHosts

HERE = Path(__file__).parent
_NUM_STEPS, _STEP_SECONDS = 750, 1.6
_TIMEOUT_SECONDS = 1500


@contextmanager
def _started() -> Iterator[tuple[RunHosts, float]]:
    cluster = Emulated("costs")
    options = f"--algorithm forecast {HERE / 'sleeping_job.py'} {_NUM_STEPS} {_STEP_SECONDS} --even"
    hosts = RunHosts(cluster, [options] * 2)
    with tempfile.TemporaryDirectory() as folder:
        try:
            cluster.up(
                "--hosts", "2", "--rate", "1390kbit", "--delay", "30", "--private-disks", f"{folder}/disks"
            )
            start = time.monotonic()
            hosts.start(0)
            hosts.start(1)
            yield hosts, start
        finally:
            cluster.remove()


def _disturbed() -> list[list[str]]:
    with _started() as (hosts, start):

        def time_of(step: int) -> float:
            return hosts.wait_for(f"step {step} done", _TIMEOUT_SECONDS)

        start_up = hosts.wait_for("training on", _TIMEOUT_SECONDS) - start
        pace = (time_of(30) - time_of(10)) / 20
        hosts.cluster.call("change", "--outage-seconds", "60", "--host", "1").check_returncode()
        outage = time_of(100) - time_of(30) - 70 * pace
        hosts.cut_power(0)
        loss = time_of(110) - time_of(100) - 10 * _STEP_SECONDS
    return [
        ["The script's start-up, s", f"{start_up:.0f}"],
        ["Cost of an outage of 60 s, s", f"{outage:.0f}"],
        ["Cost of the first host's power failure, s", f"{loss:.0f}"],
    ]


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    with own_results.beside(HERE, ["costs.md"], publish=arguments.publish) as folder:
        write_table(folder / "costs.md", markdown_table(["Quantity", "Result"], _disturbed()))


if __name__ == "__main__":
    main()
