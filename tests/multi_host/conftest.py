"""Provides an emulated cluster. The tests need root and iproute2, and are skipped with a reason otherwise."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from emulated import Emulated, warm_launcher

NUM_HOSTS = 4
RATE_BITS_PER_SECOND = 100e6
MAILBOX_RATE = "1gbit"  # At the usual rate, its 20 MB messages would take minutes.


def skip_reason() -> str | None:
    """Returns the reason why these tests cannot run on this machine, if there is one."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    missing = [program for program in ("ip", "tc", "nsenter", "setpriv") if not shutil.which(program)]
    if missing:
        return f"not installed: {', '.join(missing)} (packages iproute2 and util-linux)"
    if subprocess.run(["unshare", "--net", "--mount", "true"], capture_output=True).returncode != 0:
        return "this container or kernel permits no network namespaces"
    return None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here, reason = Path(__file__).parent, None
    own = [item for item in items if here in item.path.parents]
    if own and (reason := skip_reason()) is not None:
        for item in own:
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Emulated]:
    """A cluster of four hosts at 100 Mbit/s, which no test may change. They share all files outside `cluster.disks`."""
    emulated = Emulated("shared")
    rate, disks = f"{RATE_BITS_PER_SECOND / 1e6:g}mbit", tmp_path_factory.mktemp("disks")
    emulated.up("--hosts", str(NUM_HOSTS), "--rate", rate, "--private-disks", str(disks))
    try:
        yield emulated
    finally:
        emulated.remove()


@pytest.fixture(scope="session")
def horovodrun(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The path of a horovodrun that starts warm."""
    return warm_launcher("horovodrun", tmp_path_factory.mktemp("launcher"))


@pytest.fixture
def own() -> Iterator[Emulated]:
    """A separate cluster, which the test creates itself and may break."""
    emulated = Emulated("own")
    try:
        yield emulated
    finally:
        emulated.remove()
