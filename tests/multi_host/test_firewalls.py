"""Hosts that cannot be called."""

import json
import shutil

import pytest
from emulated import python, warm_launcher, warm_training

from experiments.slow_links.train_hosts import TrainHosts, hide_behind_nat

pytestmark = pytest.mark.skipif(not shutil.which("nft"), reason="not installed: nftables")


class WarmHosts(TrainHosts):
    """Hosts that start warm."""

    def _command(self, host: int) -> list[str]:
        _, *program = super()._command(host)
        return python(*program)


@pytest.mark.slow
def test_two_hosts_behind_nats_join_one_with_a_mapped_port(own, tmp_path):
    own.up("--hosts", "4", "--rate", "100mbit", "--private-disks", str(tmp_path / "disks"))
    inner, router = (own.output("getent", "hosts", f"node{each}").split()[0] for each in (0, 3))
    rules = (
        "add table ip ports; add chain ip ports inward { type nat hook prerouting priority -100; }; "
        f"add rule ip ports inward tcp dport 40123 dnat to {inner}:29600; "
        "add chain ip ports onward { type nat hook postrouting priority 100; }; add rule ip ports onward masquerade"
    )
    own.output("sh", "-c", 'echo 1 > /proc/sys/net/ipv4/ip_forward && nft "$0"', rules, host=3)
    options = (
        f"--algorithm auto --join {router}:40123,node1,node2 --model mlp --optimizer adamw --base-lr 0.04"
    )
    hosts = WarmHosts(own, [f"{options} --emulated-step-seconds 0.1 --epochs 10"] * 3)
    for host in range(3):
        hide_behind_nat(own, host) if host else None
    for host in range(3):
        hosts.start(host)
    hosts.finish(200)
    summaries = [json.loads((own.disk(each) / "run" / "summary.json").read_text()) for each in range(3)]
    assert len({each["validation_loss"] for each in summaries}) == 1
    assert all(
        (each["num_workers"], each["split"], each["top1_percent"] > 90) == (3, None, True)
        for each in summaries
    )


@pytest.mark.slow
def test_torchrun_names_a_host_that_cannot_be_reached_on_both_sides(own, tmp_path):
    own.up("--hosts", "2", "--private-disks", str(tmp_path / "disks"))
    rules = (
        "add table ip wall; add chain ip wall inward { type filter hook input priority 0; }; "
        'add rule ip wall inward iifname "eth0" tcp dport != 29500 ct state new drop'
    )
    for host in (0, 1):
        own.output("nft", rules, host=host)
    launch = [warm_launcher("torchrun", tmp_path), "--nnodes", "2", "--master-addr", "node0", "--node-rank"]
    jobs = [
        own.start("run", "--host", host, "--", *launch, host, "--no-python", *warm_training(), cwd=own.disks)
        for host in "01"
    ]
    for done in map(own.finish, jobs):
        assert done.returncode
        assert "node0 cannot reach node1 at " in done.stderr
