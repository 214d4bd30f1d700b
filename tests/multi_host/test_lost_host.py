"""A host disappears from a job, first briefly and then permanently, without any process being notified."""

from __future__ import annotations

import pytest
from emulated import ROOT, wait_until
from test_launchers import mpirun_hosts

SILENCE_SECONDS, OUTAGE_SECONDS = 6, 1.5
WAITS = f"""
import time
from pathlib import Path
from pushreduce.communication.runtime.health import heartbeat
from pushreduce.communication.mpi.startup import mpi_start
heartbeat.SILENCE_SECONDS = {SILENCE_SECONDS}
world = mpi_start.start_mpi().COMM_WORLD
assert heartbeat.start(world) == ""
Path(f"watched.{{world.rank}}").touch()
time.sleep(1000)
"""


@pytest.mark.slow
def test_a_short_outage_passes_and_a_lost_host_ends_the_job(own, tmp_path):
    own.up("--hosts", "2", "--ranks-per-host", "2")
    (tmp_path / "waits.py").write_text(WAITS)
    command = ["mpirun", "-np", "4", *mpirun_hosts(str(own.directory)), "python", "waits.py"]
    job = own.start("run", "--", *command, cwd=tmp_path, PYTHONPATH=str(ROOT / "src"))
    wait_until(lambda: job.poll() is not None or len(list(tmp_path.glob("watched.*"))) == 4)
    assert own.call("change", "--outage-seconds", str(OUTAGE_SECONDS), "--host", "1").returncode == 0
    assert job.poll() is None
    outage = own.start("change", "--outage-seconds", "1000", "--host", "1")
    ended = own.finish(job)
    assert ended.returncode not in (0, 2)
    said = ended.stdout + ended.stderr
    assert f"ranks 2, 3 on node1 are gone (node0 has had no answer for {SILENCE_SECONDS} s" in said, said
    assert said.count(" gone (") == 1
    outage.terminate()
    outage.communicate(timeout=60)
