"""Follows the manual's steps for two sites that are joined by WireGuard."""

from __future__ import annotations

import json
import re
import shutil
import subprocess

import pytest
from emulated import ROOT, wait_until, warm_launcher, warm_training

pytestmark = pytest.mark.skipif(
    not (shutil.which("wireguard-go") and shutil.which("wg")),
    reason="not installed: wireguard-go, wireguard-tools",
)


def output_of(*command, text=None):
    return subprocess.run(
        command, input=text, capture_output=True, text=True, check=True, timeout=60
    ).stdout.strip()


@pytest.fixture
def in_vpn(own, tmp_path):
    """Apart from WireGuard's own UDP packets, nothing can pass between the hosts."""
    own.up("--hosts", "2", "--rate", "100mbit", "--private-disks", str(tmp_path / "disks"))
    keys = [output_of("wg", "genkey") for _ in (0, 1)]
    for host, other in ((0, 1), (1, 0)):
        # The control sockets of all hosts may share one directory, so the names must differ.
        name = f"wg{host}-{own.name.rpartition('_')[2]}"
        own.start("run", "--host", str(host), "--", "wireguard-go", "-f", name)
        wait_until(lambda: own.run("wg", "show", name, host=host).returncode == 0)  # noqa: B023
        (tmp_path / "key").write_text(keys[host])
        peer, address = (
            output_of("wg", "pubkey", text=keys[other]),
            own.output("getent", "hosts", f"node{other}").split()[0],
        )
        for command in (
            f"wg set {name} listen-port 51820 private-key {tmp_path / 'key'}",
            f"wg set {name} peer {peer} allowed-ips 10.8.0.{other + 1} endpoint {address}:51820",
            f"ip address add 10.8.0.{host + 1}/24 dev {name}",
            f"ip link set {name} up",
            f"ip rule add to {address} ipproto tcp prohibit",
        ):
            own.output(*command.split(), host=host)


@pytest.mark.slow
def test_a_job_stays_inside_the_vpn(own, in_vpn, tmp_path):
    manual = (ROOT / "docs" / "several_hosts.md").read_text()
    (launch,) = re.findall(
        r"`torchrun (--nnodes 2 --node-rank \$N --master-addr 10\.8\.0\.1) \.\.\.`", manual
    )
    torchrun, rank = warm_launcher("torchrun", tmp_path), warm_training()
    options = ["--model", "mlp", "--epochs", "3", "--run-dir", "run"]
    jobs = [
        own.start(
            "run",
            "--host",
            host,
            "--",
            torchrun,
            *launch.replace("$N", host).split(),
            "--no-python",
            *rank,
            *options,
            cwd=own.disks,
        )
        for host in "01"
    ]
    for done in map(own.finish, jobs):
        assert done.returncode == 0, done.stdout + done.stderr
        assert "cannot reach" not in done.stderr
    summary = json.loads((own.disk(0) / "run" / "summary.json").read_text())
    assert (summary["num_ranks"], summary["top1_percent"] > 70) == (2, True)


@pytest.mark.slow
def test_hosts_join_inside_the_vpn_and_outlive_a_power_failure_of_the_first(own, in_vpn):
    options = "--algorithm auto --join 10.8.0.1,10.8.0.2 --backend torch --optimizer adamw --base-lr 0.04"
    options += " --model mlp --emulated-step-seconds 0.05 --epochs 8 --run-dir run"
    command = ["env", "PUSHREDUCE_SECRET=a secret for tests", *warm_training(*options.split())]
    first, second = (own.start("run", "--host", host, "--", *command, cwd=own.disks) for host in "01")
    log = own.disk(1) / "run" / "log.txt"
    wait_until(lambda: second.poll() is not None or (log.exists() and "validation loss" in log.read_text()))
    own.kill(0)
    own.finish(first)
    done = own.finish(second)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "goes on without 10.8.0.1" in done.stderr
    summary = json.loads((own.disk(1) / "run" / "summary.json").read_text())
    assert (summary["num_workers"], summary["top1_percent"] > 90) == (2, True)
    assert 0 <= summary["samples"] - 8 * 1433 < 32
