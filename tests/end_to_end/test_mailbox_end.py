"""All ranks of a program with an open mailbox exit, however the program ends."""

from __future__ import annotations

import pytest
from launch import launched, python, run_command

pytest.importorskip("horovod.torch")

PROGRAM = """
import sys
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.mpi import connection
from pushreduce.communication.interface.topology import build_topology
communicator = connection.connect()
topology = build_topology("ring", communicator.size)
mailbox = communicator.open_mailbox(topology, num_payload_bytes=100_000, num_slot_rounds=2)
receivers = [(communicator.rank + 1) % communicator.size]
mailbox.outgoing(0, receivers)[:] = 1
mailbox.send(0, receivers, 1.0)
last = communicator.rank == communicator.size - 1
"""


def run(tmp_path, ending, *, is_cold):
    program = tmp_path / "program.py"
    program.write_text(PROGRAM + ending)
    command = ["python", str(program)] if is_cold else python(str(program))
    return run_command(launched(3, command), cwd=tmp_path, timeout_seconds=60)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["", "shutdown.shut_down()", "mailbox.free()", "sys.exit(0)"])
def test_an_orderly_end(tmp_path, ending):
    finished = run(tmp_path, ending, is_cold=False)
    assert finished.exit_code == 0, finished.output


@pytest.mark.slow
def test_all_ranks_exit_when_one_exits_early(tmp_path):
    """`test_sgp_faults.py` also has a rank that is killed, and exceptions in the main and the helper thread."""
    waiting = "mailbox.wait(lambda: False, -1, print)"
    # The ranks start cold, because the launcher may have to terminate them.
    finished = run(tmp_path, f"if last: sys.exit(3)\n{waiting}\n", is_cold=True)
    assert finished.exit_code != 0
    assert "another rank has ended" in finished.output
