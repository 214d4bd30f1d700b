"""Compares the last line of `pushreduce run` with a stopwatch. It needs root, two cores and 20 minutes.

    python -m experiments.slow_links.unchanged_script.reported_speed

Runs whose results are in runs/slow_links-unchanged_script are not repeated.
"""

from __future__ import annotations

import json
import re
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch
import torchvision

from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.unchanged_script.hosts import on_own_cores, printed_speed_up, timed_commands

HERE = Path(__file__).parent
_MODULE = f"{sys.executable} -m {__package__}"
_RUN = f"{sys.executable} -m pushreduce run"
_ON_HOSTS = f"{_RUN} --hosts node0"
_TORCHRUN = "env GLOO_SOCKET_IFNAME=eth0 torchrun --master-addr node0 --no-python"
_SMALL = f"{_MODULE}.small_job 2000"
_ORDINARY = f"{_MODULE}.sleeping_job 100 1.6"
_SLOW_LINK = "--rate 2400kbit --delay 30"


class _Case(NamedTuple):
    link: str
    commands: Sequence[str]
    """The command of each host."""
    alone: str
    """The command with which the fastest host trains on as many samples alone."""


def _ordinary(num_hosts: int, num_gpus: int, kilobits: int) -> _Case:
    command = f"{_ON_HOSTS} --algorithm forecast --min-hosts {num_hosts} --processes {num_gpus} {_ORDINARY}"
    alone = _ORDINARY if num_gpus == 1 else f"{_ON_HOSTS} --min-hosts 1 --processes {num_gpus} {_ORDINARY}"
    return _Case(f"--rate {kilobits}kbit --delay 30", [command] * num_hosts, alone)


def _cases(shapes_file: Path) -> dict[str, _Case]:
    small = f"{_ON_HOSTS} {_SMALL}"
    with_calls = f"env NUM_CALLS=40 {_MODULE}.sleeping_ddp_job 0.6"
    full_size = f"{_MODULE}.full_size_ddp_job {shapes_file} 0.4 0"
    under_torchrun = [
        f"{_TORCHRUN} --nnodes 2 --node-rank {host} {_RUN} --ddp {full_size} 60" for host in "01"
    ]
    unequal_ddp = (f"{_ON_HOSTS} --ddp {_MODULE}.sleeping_ddp_job {seconds} 30" for seconds in (0.9, 0.3))
    unequal = (f"{_ON_HOSTS} {_MODULE}.sleeping_job 60 {seconds}" for seconds in (2.4, 0.8))
    return {
        "Steps of 9 ms, one core for both hosts": _Case("", [f"taskset -c 0 {small}"] * 2, _SMALL),
        "Steps of 9 ms, 1 Gbit/s": _Case("--rate 1gbit", on_own_cores([small] * 2), _SMALL),
        "`--ddp`, 40 calls in a step, 30 ms": _Case(
            _SLOW_LINK, [f"{_ON_HOSTS} --ddp {with_calls} 30"] * 2, f"{_TORCHRUN} {with_calls} 60"
        ),
        "ResNet-50's tensors under `torchrun`, 1 Gbit/s": _Case(
            "--rate 1gbit", on_own_cores(under_torchrun), f"taskset -c 0 {full_size} 120"
        ),
        "`--ddp`, a host of a third of the speed": _Case(
            "--rate 1gbit", list(unequal_ddp), f"{_TORCHRUN} {_MODULE}.sleeping_ddp_job 0.3 60"
        ),
        "The ordinary job, a host of a third of the speed": _Case(
            _SLOW_LINK, list(unequal), f"{_MODULE}.sleeping_job 60 0.8"
        ),
        "The ordinary job, 2 hosts with one GPU": _ordinary(2, 1, 1390),
        "The ordinary job, 4 hosts with one GPU": _ordinary(4, 1, 4170),
        "The ordinary job, 2 hosts with two GPUs": _ordinary(2, 2, 2780),
    }


def _result_of(folder: Path, link: str, commands: Sequence[str]) -> tuple[float, str]:
    """Returns the seconds from the commands to the last exit, and the output of all hosts."""
    words = re.sub(r"\S*[/.](?=\w)", "", f"{len(commands)} {link} {commands[-1]}")
    path = folder / f"reported_{re.sub(r'[^a-z0-9]+', '_', words.lower())}.json"
    if not path.exists():
        with timed_commands(commands, link) as (hosts, seconds, _):
            output = "".join(line for host in range(len(commands)) for _, line in hosts.lines_of(host))
        path.write_text(json.dumps([max(seconds), output]))
    total_seconds, output = json.loads(path.read_text())
    return total_seconds, output


def _row_of(title: str, case: _Case, folder: Path) -> list[str]:
    seconds_alone, _ = _result_of(folder, "", [case.alone])
    seconds, output = _result_of(folder, case.link, case.commands)
    printed = printed_speed_up(output)
    assert printed is not None, output
    measured = seconds_alone / seconds
    (loss,) = re.findall(r"Its largest delay, .*?, was ([^,\n]*)", output)
    has_warned = "The largest delay is" in output
    row = [title, f"{measured:.2f}", f"{printed:.2f}", f"{printed / measured:.2f}", loss]
    row.append("Yes" if has_warned else "No")
    print(*row, sep=" | ", file=sys.stderr)
    return row


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--only", default="", help="runs only the jobs whose title matches this pattern")
    arguments = parser.parse_args()
    with (
        own_results.beside(HERE, ["reported_speed.md"], publish=arguments.publish) as folder,
        tempfile.TemporaryDirectory() as scratch,
    ):
        with torch.device("meta"):
            shapes = [list(weight.shape) for weight in torchvision.models.resnet50().parameters()]
        shapes_file = Path(scratch, "shapes.json")
        shapes_file.write_text(json.dumps(shapes))
        cases = _cases(shapes_file).items()
        rows = [_row_of(title, case, folder) for title, case in cases if re.search(arguments.only, title)]
        headings = ["Job", "Stopwatch", "Last line", "Ratio", "Its largest delay", "Warning"]
        write_table(folder / "reported_speed.md", markdown_table(headings, rows))


if __name__ == "__main__":
    main()
