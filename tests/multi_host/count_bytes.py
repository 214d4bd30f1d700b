"""One rank of test_reported_bytes.py. Rank 0 prints the bytes that each algorithm reports and that each link counts.

Usage: count_bytes.py CLUSTER ALGORITHM:COMPRESSION...
"""

import json
import re
import subprocess
import sys

import torch

import pushreduce
from experiments.harness.emulated_cluster import sent_by

WIDTHS = {"none": 512, "bfloat16": 768, "2bit": 1536, "topk:0.03": 2048}
"""Each format's model gives a message of 0.4 to 1.2 MB, which outweighs the few kB of control messages in a step."""
OPTIONS = {"localsgd": {"local_steps": 1}}
SYNCHRONOUS = ("allreduce", "localsgd")
"""After their second step, nothing is in flight. `finish` would add float32, which would hide the format."""


def sent_so_far(cluster: str) -> int:
    """Returns the bytes that this host has sent, without headers and retransmissions. No model may be in flight."""
    pushreduce.mean(0.0)
    sockets = subprocess.check_output(["ss", "-Htin"], text=True, timeout=60)
    repeated = sum(map(int, re.findall(r"bytes_retrans:(\d+)", sockets)))
    num_bytes = sent_by(cluster, pushreduce.rank()).payload_bytes - repeated
    pushreduce.mean(0.0)
    return num_bytes


def measure(cluster: str, algorithm: str, compression: str) -> list[float]:
    """Returns the reported and the counted bytes of a step per weight, as means over the hosts."""
    width = WIDTHS[compression]
    model = torch.nn.Linear(width, width)
    optimizer = pushreduce.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.01),
        model,
        algorithm=algorithm,
        compression=compression,
        **OPTIONS.get(algorithm, {}),
    )
    stats = optimizer.algorithm.stats

    def step() -> None:
        optimizer.zero_grad()
        model(torch.randn(1, width)).square().mean().backward()
        optimizer.step()

    step()
    # The first step starts a comparison of the replicas, which `finish` waits for. Local SGD has none, and it does not
    # compress its first average, whether at the start or after `finish`.
    if algorithm != "localsgd":
        optimizer.finish()
    counted_before, reported_before = sent_so_far(cluster), stats.bytes_on_wire
    step()
    if algorithm not in SYNCHRONOUS:
        optimizer.finish()
    found = [stats.bytes_on_wire - reported_before, sent_so_far(cluster) - counted_before]
    optimizer.finish()
    optimizer.close()
    return pushreduce.mean(torch.tensor(found, dtype=torch.float64) / width**2).tolist()


if __name__ == "__main__":
    pushreduce.init()
    torch.manual_seed(pushreduce.rank())
    results = {case: measure(sys.argv[1], *case.split(":", 1)) for case in sys.argv[2:]}
    if pushreduce.rank() == 0:
        print(json.dumps(results))
