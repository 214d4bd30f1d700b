"""Tests the report and the exit code of the cluster check, on healthy and on faulty hosts."""

from __future__ import annotations

import importlib.metadata
import re
import subprocess
from pathlib import Path

import pytest
from emulated import ROOT, Emulated

import pushreduce
from experiments.harness.checkout import PUSHREDUCE

RATE = "100mbit"


def check(cluster: Emulated, hostfile: Path) -> subprocess.CompletedProcess[str]:
    return cluster.finish(
        cluster.start("run", "--", str(PUSHREDUCE), "check-cluster", str(hostfile), cwd=ROOT)
    )


@pytest.mark.slow
def test_faults_are_reported_and_a_healthy_cluster_is_measured(own, tmp_path):
    own.up("--hosts", "4", "--rate", RATE)
    source_file = Path(pushreduce.__file__).parent / "algorithms/lasgd/algorithm.py"
    numpy = importlib.metadata.distribution("numpy").locate_file(
        f"numpy-{importlib.metadata.version('numpy')}.dist-info/METADATA"
    )
    (tmp_path / "algorithm.py").write_text("# an older one\n")
    (tmp_path / "METADATA").write_text("Metadata-Version: 2.1\nName: numpy\nVersion: 1.0.0\n")
    # Hosts share this machine's files, but each has its own mounts.
    own.output("mount", "--bind", str(tmp_path / "algorithm.py"), str(source_file), host=1)
    own.output("mount", "--bind", str(tmp_path / "METADATA"), str(numpy), host=1)
    own.output("mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", "/dev/shm", host=2)
    (tmp_path / "hosts").write_text("node0\nnode1\nnode2\nnode9\n")

    broken = check(own, tmp_path / "hosts")

    assert broken.returncode == 2, broken.stderr
    table, _, repairs = broken.stdout.partition("problems to fix")
    marked = {
        line.split()[0]: line.count("WRONG") + line.count("!")
        for line in table.splitlines()
        if "node" in line
    }
    assert marked == {"node0": 0, "node1": 2, "node2": 1, "node9": 1}
    lines = [line for line in repairs.splitlines() if line.startswith("- ")]
    for line, fault in zip(
        lines,
        (
            "host node9 (line 4): the name node9 does not resolve",
            "numpy is 1.0.0 on node1, but",
            "pushreduce/algorithms/lasgd/algorithm.py differs on node1",
            "node2 has 0.0 GB left in /dev/shm",
        ),
        strict=True,
    ):
        assert fault in line

    (tmp_path / "hosts").write_text("node0\nnode3\n")
    sound = check(own, tmp_path / "hosts")
    assert sound.returncode == 0, sound.stdout + sound.stderr
    assert "all checks passed" in sound.stdout
    rates = [float(rate) for rate in re.findall(r"([\d.]+) Mbit/s", sound.stdout)]
    assert len(rates) == 2
    assert max(rates) <= 110, "links of 100 Mbit/s, and a full bucket at the beginning"
