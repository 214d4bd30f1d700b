"""Emulated hosts that offer only ssh, and the terminal of `pushreduce run --ssh` on the first of them."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from experiments.harness.emulated_cluster import Emulated
from experiments.slow_links.train_hosts import TrainHosts

LACKING = "msgspec"
_RULES = (
    "flush ruleset; add table inet wall; add chain inet wall inward { type filter hook input priority 0; }; "
    'add rule inet wall inward iifname "eth0" tcp dport != 22 ct state new drop'
)


def close_ports(cluster: Emulated, host: int) -> None:
    """Drops every call to a host, except on port 22."""
    cluster.output("nft", _RULES, host=host)


def python_without_pushreduce(folder: Path) -> Path:
    """Returns a Python that has this environment's packages, except for pushreduce and its dependency `LACKING`.

    Its pip finds that one in a folder, because the hosts have no internet.
    """
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    for each in Path(sysconfig.get_path("purelib")).iterdir():
        if "pushreduce" not in each.name and not each.name.startswith(LACKING):
            (packages / each.name).symlink_to(each)
    index = folder / "index"
    download = [sys.executable, "-m", "pip", "download", "--quiet", "--dest", str(index / LACKING), LACKING]
    subprocess.run(download, check=True, timeout=600)
    (wheel,) = (index / LACKING).glob("*.whl")
    wheel.with_name("index.html").write_text(f'<!DOCTYPE html><a href="{wheel.name}">{wheel.name}</a>')
    (folder / "pip.conf").write_text(f"[install]\nindex-url = {index.as_uri()}\n")
    return folder / "bin" / "python"


class SshTerminal(TrainHosts):
    """Starts one command on node0, in its private disk. The other hosts get their folders on their own disks."""

    def __init__(self, cluster: Emulated, hosts: str, options: str) -> None:
        super().__init__(cluster, [f"--ssh {hosts} --remote-dir {cluster.disks} {options}"])
        self.start(0)

    def _words(self, options: list[str]) -> list[str]:
        return ["run", *options]

    @property
    def output(self) -> str:
        return "".join(line for _, line in self.lines_of(0))
