"""Runs the mailbox tests with every rank on its own host, so that the windows use TCP instead of shared memory."""

from __future__ import annotations

import pytest
from conftest import MAILBOX_RATE
from emulated import ROOT
from test_launchers import mpirun_hosts

TIMEOUT_SECONDS = 240
TWO_GRAPHS = "not (bipartite or puts-ring or puts-complete)"
"""Of the tests that repeat for every graph, it selects those of the exponential and the random one."""


@pytest.mark.slow
@pytest.mark.timeout(2 * TIMEOUT_SECONDS)
@pytest.mark.parametrize(
    ("num_hosts", "tests"),
    [
        # Most slow cases repeat others on further graphs, and on two ranks all graphs are the same.
        (2, ["tests/mailbox", "-m", "not slow"]),
        (4, ["tests/mailbox/test_conservation.py", "-k", TWO_GRAPHS]),
    ],
    ids=["2 hosts", "4 hosts"],
)
def test_between_hosts(own, num_hosts, tests):
    own.up("--hosts", str(num_hosts), "--rate", MAILBOX_RATE)
    hosts = mpirun_hosts(str(own.directory))
    pytest_command = ["python", "-m", "pytest", "-q", "-p", "no:cacheprovider", *tests]
    process = own.start("run", "--", "mpirun", "-np", str(num_hosts), *hosts, *pytest_command, cwd=ROOT)
    done = own.finish(process, TIMEOUT_SECONDS)
    assert done.returncode == 0, done.stdout + done.stderr
    assert " passed" in done.stdout
