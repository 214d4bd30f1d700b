"""Measures what the encrypted port costs beside gloo and plain TLS. It needs root, two idle cores and about a minute.

python -m experiments.slow_links.unchanged_script.port_cost
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import ssl
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import NamedTuple

import psutil
import torch
import torch.distributed as dist

from experiments.harness import own_results, timing
from experiments.harness.checkout import ROOT
from experiments.harness.emulated_cluster import Emulated
from experiments.harness.table_files import markdown_table, write_table
from experiments.slow_links.changing_hosts.train_hosts import SECRET
from pushreduce.communication.encrypted.certificates import HOST_NAME, certificates_for

HERE = Path(__file__).parent
_DIRECT = "env RANK={host} WORLD_SIZE=2 MASTER_ADDR=node0 MASTER_PORT=29500 GLOO_SOCKET_IFNAME=eth0 {python}"
_TLS = "Python's `ssl` alone"
_LAUNCHERS = {"gloo": _DIRECT, _TLS: _DIRECT, "`run --ddp`": "{python} -m pushreduce run --hosts node0 --ddp"}
_NUM_RUNS = 3
_LARGE_ELEMENTS = 25_000_000
_NUM_WARM_UPS = 2
_NUM_LARGE_SUMS = 10
_NUM_SMALL_SUMS = 1000


class _Costs(NamedTuple):
    gigabits_per_second: float
    cpu_seconds_per_gigabyte: float
    small_milliseconds: float


class _SumOverTls:
    """An all-reduce of two ranks that does nothing but encrypt, send and add. gloo only passes on the ports."""

    def __init__(self) -> None:
        self._rank = dist.get_rank()
        self._sender = ThreadPoolExecutor(1)
        self._part = torch.empty(_LARGE_ELEMENTS // 2)
        ports = [0, 0]
        # Two threads must not share a TLS connection, so each direction has its own.
        with socket.create_server(("", 0)) as listener:
            dist.all_gather_object(ports, listener.getsockname()[1])
            outgoing = socket.create_connection((f"node{1 - self._rank}", ports[1 - self._rank]))
            incoming, _ = listener.accept()
        outgoing.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        calling = self._sender.submit(
            _context(ssl.PROTOCOL_TLS_CLIENT).wrap_socket, outgoing, server_hostname=HOST_NAME
        )
        self._incoming = _context(ssl.PROTOCOL_TLS_SERVER).wrap_socket(incoming, server_side=True)
        self._outgoing = calling.result()

    def __call__(self, values: torch.Tensor) -> None:
        halves = values.view(2, -1)
        own = halves[self._rank]
        other = halves[1 - self._rank]
        part = self._part[: len(own)]
        self._swap(other, part)
        own += part
        self._swap(own, other)

    def _swap(self, sent: torch.Tensor, received: torch.Tensor) -> None:
        sending = self._sender.submit(self._outgoing.sendall, sent.view(torch.uint8).numpy().data)
        empty = received.view(torch.uint8).numpy().data
        while empty:
            if not (count := self._incoming.recv_into(empty)):
                raise ConnectionError("the other rank has ended")
            empty = empty[count:]
        sending.result()


def _context(protocol: int) -> ssl.SSLContext:
    certificates = certificates_for(SECRET.encode())
    context = ssl.SSLContext(protocol)
    context.load_verify_locations(cadata=certificates.authority.decode())
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(certificates.key + certificates.own)
        context.load_cert_chain(file.name)
    return context


def _machines_cpu_seconds() -> float:
    """Includes the agents and the kernel's work on packets, which no rank's own time does."""
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system + times.irq + times.softirq)


def _median_seconds(all_reduce: Callable[[torch.Tensor], object], values: torch.Tensor, count: int) -> float:
    durations = []
    for _ in range(count):
        began_at = time.perf_counter()
        all_reduce(values)
        durations.append(time.perf_counter() - began_at)
    return median(durations)


def _on_host(method: str) -> None:
    dist.init_process_group("gloo")
    all_reduce = _SumOverTls() if method == _TLS else dist.all_reduce
    values = torch.ones(_LARGE_ELEMENTS)
    _median_seconds(all_reduce, values, _NUM_WARM_UPS)
    cpu_seconds_before = _machines_cpu_seconds()
    large_seconds = _median_seconds(all_reduce, values, _NUM_LARGE_SUMS)
    cpu_seconds_per_host = (_machines_cpu_seconds() - cpu_seconds_before) / 2
    small_seconds = _median_seconds(all_reduce, torch.zeros(2), _NUM_SMALL_SUMS)
    assert values.min() == values.max() == 2 ** (_NUM_WARM_UPS + _NUM_LARGE_SUMS)
    gigabytes = values.nbytes / 1e9
    costs = _Costs(
        8 * gigabytes / large_seconds,
        cpu_seconds_per_host / (_NUM_LARGE_SUMS * gigabytes),
        1000 * small_seconds,
    )
    print(json.dumps(costs))
    dist.destroy_process_group()


def _costs_of(cluster: Emulated, method: str) -> _Costs:
    processes = []
    for host, core in enumerate(sorted(os.sched_getaffinity(0))[:2]):
        launcher = [word.format(host=host, python=sys.executable) for word in _LAUNCHERS[method].split()]
        words = ["env", f"PUSHREDUCE_SECRET={SECRET}", "OMP_NUM_THREADS=1", "taskset", "-c", str(core)]
        words += [*launcher, "-m", str(__spec__.name), "--on-host", method]
        processes.append(cluster.start("run", "--host", str(host), "--", *words, cwd=ROOT))
    results = [cluster.finish(process) for process in processes]
    for done in results:
        sys.stderr.write(done.stderr)
        done.check_returncode()
    return _Costs(*json.loads(results[0].stdout))


def _table() -> str:
    cluster = Emulated("port")
    runs: dict[str, list[_Costs]] = {method: [] for method in _LAUNCHERS}
    try:
        cluster.up("--hosts", "2", "--rate", "unlimited")
        for _ in range(_NUM_RUNS):
            for method, costs in runs.items():
                costs.append(_costs_of(cluster, method))
    finally:
        cluster.remove()
    lines = []
    for method, costs in runs.items():
        rates, cpu_seconds, latencies = zip(*costs, strict=True)
        ratios = [
            own / plain.cpu_seconds_per_gigabyte for own, plain in zip(cpu_seconds, runs[_TLS], strict=True)
        ]
        columns = rates, cpu_seconds, ratios, latencies
        lines.append([method, *(timing.median_and_range(column, 2) for column in columns)])
    titles = ["Method", "Gbit/s each way", "CPU s per GB", "Over `ssl` alone", "Sum of two numbers, ms"]
    return markdown_table(titles, lines)


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("--on-host", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.on_host:
        _on_host(arguments.on_host)
        return
    with own_results.beside(HERE, ["port_cost.md"], publish=arguments.publish) as folder:
        write_table(folder / "port_cost.md", _table())


if __name__ == "__main__":
    main()
