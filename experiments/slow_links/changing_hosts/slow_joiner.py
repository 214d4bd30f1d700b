"""Lets a host with a link of 300 kbit/s join one that is running, and cuts that link twice during the transfer.

    python -m experiments.slow_links.changing_hosts.slow_joiner

It needs root, and takes about 13 minutes.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

from experiments.harness import own_results
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.changing_hosts.events import inflict
from experiments.slow_links.changing_hosts.schedule import Event
from experiments.slow_links.changing_hosts.train_hosts import TrainHosts

HERE = Path(__file__).parent
_OPTIONS = (
    "--algorithm streaming --join node0 --dataset synthetic --image-size 102 --num-synthetic-samples 512 --model mlp "
    "--optimizer adamw --base-lr 0.0003 --emulated-step-seconds 0.15 --epochs 100000 --evaluate-every-epochs 100000"
)
_SECONDS_BEFORE, _SECONDS_AFTER, _OUTAGES = 40, 120, (100, 200)


def measure() -> str:
    cluster = Emulated("joiner")
    hosts = TrainHosts(cluster, [_OPTIONS] * 2)

    def count_steps() -> tuple[float, list[int]]:
        files = [cluster.disk(host) / "run" / "metrics.rank0.jsonl" for host in (0, 1)]
        return time.monotonic(), [each.read_text().count('"loss"') if each.exists() else 0 for each in files]

    with tempfile.TemporaryDirectory() as folder:
        try:
            cluster.up(
                "--hosts", "2", "--rate", "100mbit", "--delay", "50", "--private-disks", f"{folder}/disks"
            )
            cluster.call("change", "--rate", "300kbit", "--host", "1").check_returncode()
            hosts.start(0)
            hosts.watch(hosts.wait_for("membership 1", 120) + 10)
            marks = [count_steps()]
            hosts.watch(time.monotonic() + _SECONDS_BEFORE)
            hosts.start(1)
            began = hosts.wait_for("fetches the model", 120)
            marks.append(count_steps())
            for seconds in _OUTAGES:
                hosts.watch(began + seconds)
                inflict(Event(seconds, "outage", 1, 20), hosts)
            hosts.wait_for("has received the model", 1200)
            marks.append(count_steps())
            hosts.watch(time.monotonic() + _SECONDS_AFTER)
            marks.append(count_steps())
        finally:
            cluster.remove()
    phases = "Alone", "During the transfer", "After it"
    lines = [
        [
            phase,
            f"{end - begin:.0f}",
            *(f"{(b - a) / (end - begin):.2f}" for a, b in zip(before, after, strict=True)),
        ]
        for phase, (begin, before), (end, after) in zip(phases, marks, marks[1:], strict=False)
    ]
    return markdown_table(["", "Seconds", "The running host's steps per second", "The joiner's"], lines)


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    with own_results.beside(HERE, ["slow_joiner.md"], publish=arguments.publish) as folder:
        write_table(folder / "slow_joiner.md", measure())


if __name__ == "__main__":
    main()
