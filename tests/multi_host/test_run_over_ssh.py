"""`pushreduce run --ssh` with a real sshd, on hosts that have no other open port."""

import os
import shutil

import pytest
from emulated import ROOT
from ssh_hosts import LACKING, SshTerminal, close_ports, python_without_pushreduce

from pushreduce.research.cluster.emulated import secure_shell

pytestmark = pytest.mark.skipif(
    not shutil.which("nft") or secure_shell.choose("auto") != "sshd",
    reason="not installed: nftables or openssh-server",
)


@pytest.mark.slow
def test_hosts_without_pushreduce_meet_through_tunnels_and_one_returns_from_a_power_failure(own, tmp_path):
    own.up("--hosts", "3", "--rate", "100mbit", "--private-disks", str(tmp_path / "disks"))
    for host in range(3):
        close_ports(own, host)
    python = python_without_pushreduce(tmp_path / "environment")
    (packages,) = tmp_path.glob("environment/lib/*/site-packages")
    before = os.listdir(packages)
    shutil.copy(ROOT / "tests/end_to_end/unchanged/without_torch.py", own.disk(0))
    (hold := tmp_path / "hold").touch()
    terminal = SshTerminal(own, "localhost,node1,node2", f"--python {python} without_torch.py --hold {hold}")
    terminal.wait_for("working with 3 after 0 saves", 200)
    assert f"node1: installing {LACKING}" in terminal.output
    assert "between node1 and node2 passes through this machine" in terminal.output
    own.kill(1, wipe_disk=True)
    lost_at = terminal.wait_for("working with 2", 200)
    own.revive(1)
    terminal.wait_for("working with 3", 200, after=lost_at)
    hold.unlink()
    terminal.finish(100)
    assert (own.disk(0) / "out/model").exists()
    assert os.listdir(packages) == before
