#!/usr/bin/env python
"""Runs the same contended message patterns on the simulated network and in SimGrid, and compares the times.

    apt-get install python3-simgrid
    python -m experiments.speed.simulator.against_simgrid      half a minute; writes simgrid.csv and simgrid.md

SimGrid is installed for Debian's system Python, so `in_simgrid.py` runs there. Nothing else needs SimGrid.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from experiments.harness import own_results
from experiments.harness.table_files import read_rows, write_rows, write_table
from experiments.speed.simulator.message_patterns import Message, arrival_seconds, ring_allreduce
from pushreduce.communication.interface.topology import build_topology

HERE = Path(__file__).parent
DEBIANS_PYTHON = "/usr/bin/python3"
BITS_PER_SECOND, LATENCY_SECONDS = 10e9, 50e-6
MODEL_BYTES = 100e6
COMPUTE_SECONDS, DEVIATION = 0.18, 0.1
NUM_ROUNDS = 8
NO_WINDOW = "network/TCP-gamma:1e30"
LV08 = ("network/model:LV08", "network/crosstraffic:no")
SETTINGS: dict[str, tuple[tuple[str, ...], float, float]] = {
    # Each entry has SimGrid's settings, and the factors applied to our latency and bandwidth. "same" is the model that
    # our network implements: the fluid model without corrections fitted to TCP.
    "same": (("network/model:CM02", "network/crosstraffic:no", NO_WINDOW), 1.0, 1.0),
    "LV08": (LV08, 1.0, 1.0),
    # Two of LV08's corrections are constant factors, which a calibration of our model would find.
    "LV08, its factors in ours": (LV08, 13.01, 0.97),
    "default": ((), 1.0, 1.0),
}
ORDER = ("same", "LV08, its factors in ours", "LV08", "default")
COLUMNS = "pattern hosts messages ours_seconds settings simgrid_seconds difference largest_difference".split()


def pushes(size: int, num_peers: int, seed: int) -> list[Message]:
    """Returns gossip rounds: a rank computes for a normally distributed time, sends, and waits for its messages."""
    topology = build_topology("exponential", size, num_peers=num_peers)
    draw = random.Random(seed)
    messages: list[Message] = []
    received: list[list[int]] = [[] for _ in range(size)]
    for round_number in range(NUM_ROUNDS):
        begun, received = received, [[] for _ in range(size)]
        for rank in range(size):
            seconds = max(0.0, draw.gauss(COMPUTE_SECONDS, DEVIATION * COMPUTE_SECONDS))
            if round_number == 0:
                seconds *= draw.random()  # Ranks start at random times.
            for to in topology.out_neighbours(rank, round_number):
                received[to].append(len(messages))
                messages.append(Message(rank, to, MODEL_BYTES, seconds, tuple(begun[rank])))
    return messages


def incast(num_senders: int, seed: int) -> list[Message]:
    """Returns messages of random size to host 0, which start at random within 1.5 transfer times."""
    draw = random.Random(seed)
    longest = 1.5 * 8 * MODEL_BYTES / BITS_PER_SECOND
    return [
        Message(1 + sender, 0, round(MODEL_BYTES * (0.5 + draw.random())), longest * draw.random())
        for sender in range(num_senders)
    ]


def patterns() -> Iterator[tuple[str, int, list[Message]]]:
    """Yields the name, the number of hosts and the messages of each pattern."""
    for size in (4, 8, 16, 32):
        yield f"ring, n = {size}", size, ring_allreduce(range(size), MODEL_BYTES)
    for size in (8, 16, 32):
        host_of_rank = [rank // 4 for rank in range(size)]
        random.Random(size).shuffle(host_of_rank)
        messages = ring_allreduce(host_of_rank, MODEL_BYTES)
        yield f"ring, n = {size}, 4 ranks a host, shuffled", size // 4, messages
    for size in (8, 16, 32):
        for num_peers in (1, 2):
            name = f"pushes, n = {size}, peers {num_peers}"
            yield name, size, pushes(size, num_peers, seed=size)
    for num_senders in (2, 4, 8, 16):
        yield f"{num_senders} into one host", num_senders + 1, incast(num_senders, seed=num_senders)


def simgrid_seconds(messages: list[Message], num_hosts: int, settings: tuple[str, ...]) -> list[float]:
    """Returns the arrival time of each message in SimGrid."""
    pattern = {
        "num_hosts": num_hosts,
        "bits_per_second": BITS_PER_SECOND,
        "latency_seconds": LATENCY_SECONDS,
        "messages": [
            [each.source, each.target, each.num_bytes, each.delay_seconds, each.waits_for]
            for each in messages
        ],
    }
    command = [DEBIANS_PYTHON, str(HERE / "in_simgrid.py"), "--log=root.thres:warning"]
    command += [f"--cfg={setting}" for setting in settings]
    done = subprocess.run(command, input=json.dumps(pattern), capture_output=True, text=True, timeout=600)
    if done.returncode:
        raise RuntimeError(f"SimGrid failed: {done.stderr}")
    return json.loads(done.stdout)


def compare() -> Iterator[dict[str, str]]:
    """Yields one row per pattern and setting. The largest difference is over the arrival times of all messages."""
    for name, num_hosts, messages in patterns():
        for settings_name, (settings, latency_factor, rate_factor) in SETTINGS.items():
            ours = arrival_seconds(
                messages,
                num_hosts,
                bits_per_second=rate_factor * BITS_PER_SECOND,
                latency_seconds=latency_factor * LATENCY_SECONDS,
            )
            theirs = simgrid_seconds(messages, num_hosts, settings)
            # A message within a host arrives at once, possibly at time 0.
            pairs = [(a, b) for a, b in zip(ours, theirs, strict=True) if b > 0]
            yield {
                "pattern": name,
                "hosts": str(num_hosts),
                "messages": str(len(messages)),
                "ours_seconds": f"{max(ours):.6f}",
                "settings": settings_name,
                "simgrid_seconds": f"{max(theirs):.6f}",
                "difference": f"{max(ours) / max(theirs) - 1:.2e}",
                "largest_difference": f"{max(abs(a / b - 1) for a, b in pairs):.2e}",
            }


def table(rows: list[dict[str, str]]) -> str:
    lines = [
        "| Pattern | Messages | pushreduce (s) | SimGrid (s) | Relative difference | Largest difference of a message "
        "| Difference to LV08, with its factors in our model | Difference to LV08 | Difference to SimGrid's default |",
        "|---|---|---|---|---|---|---|---|---|",
    ]
    for name in dict.fromkeys(row["pattern"] for row in rows):
        same, *others = (
            {row["settings"]: row for row in rows if row["pattern"] == name}[each] for each in ORDER
        )
        differences = " | ".join(f"{float(row['difference']):+.1%}" for row in others)
        lines.append(
            f"| {name} | {same['messages']} | {float(same['ours_seconds']):.4f} "
            f"| {float(same['simgrid_seconds']):.4f} | {same['difference']} | {same['largest_difference']} "
            f"| {differences} |"
        )
    return "\n".join(lines) + "\n"


def report(folder: Path) -> None:
    write_table(folder / "simgrid.md", table(read_rows(folder / "simgrid.csv")))


def main() -> int:
    arguments = own_results.argument_parser(__doc__).parse_args()
    has_simgrid = [DEBIANS_PYTHON, "-c", "import simgrid"]
    if not Path(DEBIANS_PYTHON).exists() or subprocess.run(has_simgrid, capture_output=True).returncode:
        print(f"error: {DEBIANS_PYTHON} has no SimGrid: apt-get install python3-simgrid", file=sys.stderr)
        return 2
    with own_results.beside(HERE, ["simgrid.csv", "simgrid.md"], publish=arguments.publish) as folder:
        write_rows(folder / "simgrid.csv", compare(), COLUMNS)
        report(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
