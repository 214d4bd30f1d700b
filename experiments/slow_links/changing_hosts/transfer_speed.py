"""Times the encrypted links of `join` beside gloo, in turn and in the same two processes. It needs root.

    python -m experiments.slow_links.changing_hosts.transfer_speed

It takes about 4 minutes.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist

from experiments.harness import own_results, timing
from experiments.harness.checkout import python_path
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, write_table
from pushreduce.algorithms.worker.membership.host import connect
from pushreduce.algorithms.worker.membership.ledger import Ledger, Version
from pushreduce.algorithms.worker.membership.recovery.transfers import Download, RoundLog, Upload
from pushreduce.algorithms.worker.membership.shared_model import SharedModel
from pushreduce.communication.interface.host_network import HostNetwork

HERE = Path(__file__).parent
_LINKS = {"100 Mbit/s, 50 ms": ("100mbit", "50", 72), "1 Gbit/s": ("1gbit", "0", 360)}
"""The rate, the round trip, and the number of messages of 1 MiB."""
_NUM_REPEATS, _MESSAGE_BYTES = 3, 1 << 20


def _until(network: HostNetwork, condition: Callable[[], object]) -> None:
    while network.news.clear() or not condition():  # type: ignore[func-returns-value]
        network.news.wait(0.5)


def _on_host(rank: int, num_messages: int) -> None:
    dist.init_process_group("gloo", "tcp://node0:29500", rank=rank, world_size=2)
    network, message = connect("node0"), os.urandom(_MESSAGE_BYTES)
    network.publish(rank, is_running=True)
    network.start({}, int, lambda: None)
    _until(network, network.statuses)
    names = [network.name, *network.statuses()][:: -1 if rank else 1]
    tensor, model_size = (
        torch.frombuffer(bytearray(message), dtype=torch.uint8),
        num_messages * _MESSAGE_BYTES // 6,
    )
    model = SharedModel(
        torch.randn(model_size), torch.randn(model_size).bfloat16(), Ledger(Version(str(rank)))
    )

    def by_gloo(senders: tuple[int, ...], _: str) -> None:
        sizes = [
            [_MESSAGE_BYTES * (each != rank and who in senders) for each in (0, 1)]
            for who in (1 - rank, rank)
        ]
        incoming, outgoing = torch.empty(sum(sizes[0]), dtype=torch.uint8), tensor[: sum(sizes[1])]
        for each in [
            dist.all_to_all_single(incoming, outgoing, *sizes, async_op=True) for _ in range(num_messages)
        ]:
            each.wait()

    def as_round(token: str) -> None:
        mesh = network.connect(token, names)
        _until(network, lambda: mesh.is_connected)
        transfers = deque(
            mesh.exchange([message * (each != rank) for each in (0, 1)]) for _ in range(num_messages)
        )
        while transfers:  # Like gloo's, these messages are not kept.
            _until(network, lambda: transfers[0].received)
            transfers.popleft()

    def as_model(token: str) -> None:
        mesh = network.connect(token, names, is_for_model=True)
        if rank:
            download = Download(model, b"", lambda *_: None)
            download.position = download.position._replace(num_weights=0)
            download.connect(names[0], mesh)
            _until(network, lambda: (download.advance() and network.news.set()) or download.has_caught_up)
            download.close()
        else:
            upload = Upload(mesh, RoundLog(0), [0], network.clock)
            _until(network, lambda: upload.advance(model, b"") * 0 or mesh.has_failed)

    runs = {
        "gloo round": partial(by_gloo, (0, 1)),
        "round": as_round,
        "gloo model": partial(by_gloo, (0,)),
        "model": as_model,
    }
    seconds: dict[str, list[float]] = {name: [] for name in runs}
    for repeat in range(_NUM_REPEATS):
        for name, run in runs.items():
            dist.barrier()
            start = time.monotonic()
            run(f"{name} {repeat}")
            dist.barrier()
            seconds[name].append(time.monotonic() - start)
    network.close()
    print(json.dumps(seconds))


def measure(title: str) -> list[list[str]]:
    cluster, (rate, delay, num_messages) = Emulated("transfers"), _LINKS[title]
    variables = {
        **python_path(),
        "PUSHREDUCE_SECRET": "the secret of an emulated job",
        "GLOO_SOCKET_IFNAME": "eth0",
    }
    command = [
        "env",
        *map("=".join, variables.items()),
        sys.executable,
        "-m",
        str(__spec__.name),
        "--on-host",
    ]
    try:
        cluster.up("--hosts", "2", "--rate", rate, "--delay", delay)
        processes = [
            cluster.start("run", "--host", host, "--", *command, host, str(num_messages)) for host in "01"
        ]
        for done in [cluster.finish(each, 600) for each in processes]:
            sys.stderr.write(done.stderr)
            done.check_returncode()
    finally:
        cluster.remove()
    seconds, megabits = json.loads(done.stdout), num_messages * _MESSAGE_BYTES * 8e-6
    return [
        [
            title,
            what,
            *(
                timing.median_and_range([megabits / each for each in seconds[name]], 0)
                for name in (f"gloo {kind}", kind)
            ),
            timing.median_and_range(
                [a / b for a, b in zip(seconds[f"gloo {kind}"], seconds[kind], strict=True)], 2
            ),
        ]
        for kind, what in (("round", "A round, both ways"), ("model", "The model, one way"))
    ]


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--on-host", type=int, nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.on_host:
        _on_host(*arguments.on_host)
        return
    lines = [line for title in _LINKS for line in measure(title)]
    table = markdown_table(["Link", "Transfer", "gloo, Mbit/s", "Encrypted, Mbit/s", "Ratio"], lines)
    with own_results.beside(HERE, ["transfer_speed.md"], publish=arguments.publish) as folder:
        write_table(folder / "transfer_speed.md", table)


if __name__ == "__main__":
    main()
