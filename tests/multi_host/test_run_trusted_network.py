"""`pushreduce run --trusted-network` on hosts with slow links, firewalls and power failures."""

import shutil
import sys

import pytest
import torch
from emulated import ROOT
from ssh_hosts import SshTerminal, close_ports

from experiments.slow_links.unchanged_script.hosts import RunHosts
from pushreduce.research.cluster.emulated import secure_shell

SCRIPT = ROOT / "tests/end_to_end/unchanged/for_torchrun.py"
ONLY_THE_AGENTS_PORT = (
    "add table inet wall; add chain inet wall inward { type filter hook input priority 0; }; "
    'add rule inet wall inward iifname "eth0" tcp dport != 29600 ct state new drop'
)
needs_nft = pytest.mark.skipif(not shutil.which("nft"), reason="not installed: nftables")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("warm_workers")]


def start(cluster, tmp_path, words, rate="100mbit", before=lambda: None):
    cluster.up("--hosts", "2", "--rate", rate, "--private-disks", str(tmp_path / "disks"))
    before()
    hosts = RunHosts(cluster, [f"--trusted-network --ddp {words}"] * 2)
    for host in range(2):
        hosts.start(host)
    return hosts


def output_of(hosts, host):
    return "".join(line for _, line in hosts.lines_of(host))


@pytest.mark.parametrize("habit", ["wide", "wide_and_contrastive"])
def test_the_hook_compresses_on_a_slow_link(own, tmp_path, monkeypatch, habit):
    monkeypatch.setenv("STEP_SECONDS", "0.1")
    hosts = start(own, tmp_path, f"{SCRIPT} {habit}", rate="10mbit")
    hosts.wait_for("the gradients travel in [2348] bits", 200)
    assert hosts.finish(200) == [0, 1]
    first, second = (torch.load(own.disk(rank) / f"rank{rank}.pt")[habit] for rank in range(2))
    assert torch.equal(first["end"], second["end"])


def test_a_forecast_takes_over_from_ddp_on_request(own, tmp_path, monkeypatch):
    monkeypatch.setenv("STEP_SECONDS", "0.1")
    hosts = start(own, tmp_path, f"--algorithm forecast {SCRIPT} wide", rate="10mbit")
    hosts.wait_for("chose `[^`]*pipesgd", 200)
    assert hosts.finish(200) == [0, 1]
    first, second = (torch.load(own.disk(rank) / f"rank{rank}.pt")["wide"] for rank in range(2))
    assert torch.dist(first["end"], second["end"]) < torch.dist(first["end"], first["start"]) / 2


def test_a_rank_that_waits_inside_gloo_restarts_after_a_power_failure(own, tmp_path, monkeypatch):
    monkeypatch.setenv("STEP_SECONDS", "0.1")
    hosts = start(own, tmp_path, f"--script-resumes --algorithm allreduce {SCRIPT} usual")
    hosts.wait_for("you get the same model", 200)
    hosts.cut_power(1)
    assert hosts.finish(200) == [0]
    assert torch.load(own.disk(0) / "rank0.pt")["variables"]["WORLD_SIZE"] == "1"
    assert "Traceback" not in output_of(hosts, 0)


@needs_nft
@pytest.mark.parametrize("walled", [[0], [0, 1]])
def test_a_firewall_is_named_on_all_hosts(own, tmp_path, walled):
    def close():
        for host in walled:
            own.output("nft", ONLY_THE_AGENTS_PORT, host=host)

    hosts = start(own, tmp_path, f"{SCRIPT} usual", before=close)
    assert [process.wait(200) for process in hosts.processes.values()] == [2, 2]
    for host in range(2):
        assert "error: node1 cannot reach node0 at" in output_of(hosts, host)
        assert "remove --trusted-network" in output_of(hosts, host)


@needs_nft
@pytest.mark.skipif(secure_shell.choose("auto") != "sshd", reason="not installed: openssh-server")
def test_ssh_starts_gloo_unless_the_hosts_have_only_tunnels(own, tmp_path):
    own.up("--hosts", "2", "--rate", "100mbit", "--private-disks", str(tmp_path / "disks"))
    shutil.copy(SCRIPT, own.disk(0))
    words = f"--trusted-network --ddp --python {sys.executable} {SCRIPT.name} torchs_own_calls"
    terminal = SshTerminal(own, "localhost,node1", words)
    terminal.finish(200)
    assert "neither encrypted nor authenticated" in terminal.output.splitlines()[0]
    assert torch.load(own.disk(0) / "rank0.pt")["torchs_own_calls"]["backend"] == "gloo"
    for host in range(2):
        close_ports(own, host)
    terminal = SshTerminal(own, "localhost,node1", words)
    assert terminal.processes[0].wait(200) == 2
    terminal.processes.clear()
    terminal.wait_for("error: .*--trusted-network", 10)
