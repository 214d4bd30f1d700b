"""`pushreduce run` on hosts that reach each other through a relay, and whose links fail."""

import shutil
import time

import pytest

from experiments.slow_links.train_hosts import hide_behind_nat
from experiments.slow_links.unchanged_script.hosts import RunHosts

AVERAGES = """
import itertools, pathlib, sys, torch
from pushreduce.communication.runtime.connection import connect

ranks = connect()
for number in itertools.count():
    assert ranks.average(torch.full((300_000,), float(number + ranks.rank)), "values").eq(number + 1).all()
    print("averaged", flush=True)
    if any(ranks.allgather(pathlib.Path("over").exists())):
        break
"""


@pytest.mark.slow
@pytest.mark.usefixtures("warm_workers")
def test_no_message_is_lost_in_an_outage_that_ends_the_connections(own, tmp_path):
    own.up("--hosts", "3", "--rate", "20mbit", "--private-disks", str(tmp_path / "disks"))
    (script := tmp_path / "averages.py").write_text(AVERAGES)
    hosts = RunHosts(own, [f"--min-hosts 3 {script}"] * 3)
    for host in range(3):
        if host and shutil.which("nft"):
            hide_behind_nat(own, host)
        hosts.start(host)
    hosts.wait_for("averaged", 200)
    own.call("change", "--outage-seconds", "30", "--host", "1").check_returncode()
    hosts.wait_for("averaged", 200, after=time.monotonic())
    (own.disk(0) / "over").touch()
    assert hosts.finish(100) == [0, 1, 2]
