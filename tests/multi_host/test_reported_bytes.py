"""The bytes that the algorithms report are those that the emulated links count."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from emulated import python
from test_launchers import mpirun_hosts

from experiments.harness.checkout import python_path

NUM_HOSTS = 3
"""With two, an all-reduce, an all-gather and a put would all send the same bytes."""
FORMATS = ("none", "bfloat16", "2bit", "topk:0.03")
ALL_REDUCING = ("allreduce", "pipesgd", "localsgd")
"""One algorithm for each place that sends compressed bytes. LASGD sends them with Local SGD's code."""
CASES = [f"{algorithm}:{name}" for algorithm in ALL_REDUCING for name in FORMATS] + [
    "sgp:none",
    "sgp:bfloat16",
]
VARIABLES = {
    # Each cycle sends a few bytes, so a busy machine would add to the count.
    "mpi": {"HOROVOD_CYCLE_TIME": "20"},
    "torch": {"MASTER_ADDR": "node0"},
}


@pytest.mark.slow
@pytest.mark.parametrize("backend", VARIABLES)
def test_reported_bytes_are_within_3_percent_of_the_links_count(own, backend):
    own.up("--hosts", str(NUM_HOSTS), "--rate", "1gbit")
    launch = ["mpirun", "-np", str(NUM_HOSTS), *mpirun_hosts(str(own.directory))]
    program = python(str(Path(__file__).with_name("count_bytes.py")), own.name, *CASES)
    variables = {"PUSHREDUCE_BACKEND": backend, **VARIABLES[backend], **python_path()}
    settings = [f"{name}={value}" for name, value in variables.items()]

    results = json.loads(own.output(*launch, "env", *settings, *program).splitlines()[-1])

    ratios = {case: counted / reported for case, (reported, counted) in results.items()}
    assert ratios == pytest.approx(dict.fromkeys(CASES, 1.0), abs=0.03), ratios
    for algorithm in ALL_REDUCING:
        plain, half, two_bits, top_k = (results[f"{algorithm}:{name}"][1] for name in FORMATS)
        assert half < 0.52 * plain
        assert max(two_bits, top_k) < 0.1 * plain
