"""A job on the torch backend outlasts an outage, up to its limit."""

from __future__ import annotations

from itertools import islice

import pytest
from emulated import python, wait_until

AVERAGES = """
from pathlib import Path
import torch
from pushreduce.communication.runtime.connection import connect

ranks = connect()
Path(f"connected.{ranks.rank}").touch()
while not any(ranks.allgather(Path("over").exists())):
    assert ranks.average(torch.full((100_000,), 2.0 * ranks.rank), "values").eq(1).all()
"""


def start_job(cluster, folder, **variables):
    cluster.up("--hosts", "2", "--rate", "10mbit")
    (folder / "averages.py").write_text(AVERAGES)
    variables |= {"WORLD_SIZE": 2, "LOCAL_WORLD_SIZE": 1, "MASTER_ADDR": "node0"}
    words = ["env", *(f"{name}={value}" for name, value in variables.items())]
    ranks = [
        cluster.start("run", "--host", host, "--", *words, f"RANK={host}", *python("averages.py"), cwd=folder)
        for host in "01"
    ]
    wait_until(lambda: ranks[0].poll() is not None or len(list(folder.glob("connected.*"))) == 2)
    return ranks


@pytest.mark.slow
def test_by_default_a_job_says_that_it_waits_and_continues(own, tmp_path):
    ranks = start_job(own, tmp_path)
    assert own.call("change", "--outage-seconds", "30", "--host", "1").returncode == 0
    waiting, continuing = islice((line for line in ranks[0].stderr if "answer" in line), 2)
    (tmp_path / "over").touch()
    for done in map(own.finish, ranks):
        assert done.returncode == 0, done.stderr
    assert waiting.startswith("warning: node0 has had no answer from node1 for ")
    assert waiting.endswith("is waiting for up to 300 s (PUSHREDUCE_OUTAGE_SECONDS)\n")
    assert continuing.startswith("node1 answers again after ")


@pytest.mark.slow
def test_an_outage_beyond_the_limit_ends_the_job_on_both_sides(own, tmp_path):
    ranks = start_job(own, tmp_path, PUSHREDUCE_OUTAGE_SECONDS=2)
    outage = own.start("change", "--outage-seconds", "1000", "--host", "1")
    for done in map(own.finish, ranks):
        assert done.returncode != 0
        assert "has had no answer for 2 s" in done.stderr
        assert "or raise PUSHREDUCE_OUTAGE_SECONDS" in done.stderr
    outage.terminate()
    outage.communicate(timeout=60)
