"""Tests a supervised run on hosts that have their own disks, and that fail and recover."""

from __future__ import annotations

import signal
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from emulated import IMPATIENT_TRAIN, TRAIN, processes_in, wait_until

from experiments.harness.checkout import PUSHREDUCE
from pushreduce.research.cluster.supervisor import checkpoints
from pushreduce.research.training.reporting.metrics import read_records

TRAINING = "--model mlp --emulated-step-seconds 0.02 --epochs 1e6 --checkpoint-every-epochs 1 --run-dir run"


def num_saved_ranks(run_dir: Path) -> int:
    """In the newest checkpoint."""
    return sum(len([*run_dir.glob(f"checkpoints/{name}/rank*.pt")]) for name in checkpoints(run_dir)[-1:])


def kill_rank(cluster, host: int) -> None:
    for pid in processes_in({cluster.namespaces()[host].stat().st_ino}):
        with suppress(psutil.NoSuchProcess):
            if (process := psutil.Process(pid)).cmdline()[1:2] == [str(IMPATIENT_TRAIN)]:
                process.kill()
                return
    raise AssertionError(f"host {host} has no rank")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_lost_host_is_left_out_and_used_again_when_it_is_back(own, tmp_path, horovodrun):
    own.up("--hosts", "2", "--private-disks", str(tmp_path / "disks"))
    run_dir = own.disk(0) / "run"
    # The ranks start cold, because they must find the launcher among their ancestors to end it.
    launch = f"{horovodrun} -np 2 -H node0:1,node1:1"
    command = f"{PUSHREDUCE} supervise -- {launch} python {IMPATIENT_TRAIN} {TRAINING}"
    logged = f"exec python {command} > {tmp_path}/log 2>&1"
    job = own.start("run", "--", "sh", "-c", logged, cwd=own.disks)

    def wait_for_checkpoint_of(num_ranks: int) -> None:
        try:
            wait_until(lambda: job.poll() is not None or num_saved_ranks(run_dir) == num_ranks, 240)
        except AssertionError:
            pytest.fail(f"no checkpoint of {num_ranks} ranks appeared:\n{(tmp_path / 'log').read_text()}")
        assert job.poll() is None, (tmp_path / "log").read_text()

    wait_for_checkpoint_of(2)
    outage = own.start("change", "--outage-seconds", "1000", "--host", "1")
    wait_for_checkpoint_of(1)
    outage.terminate()
    own.finish(outage)
    kill_rank(own, host=0)
    wait_for_checkpoint_of(2)
    job.terminate()
    code, said = own.finish(job).returncode, (tmp_path / "log").read_text()

    assert code in (128 + signal.SIGTERM, 128 + signal.SIGUSR1), said
    assert "rank 1 on node1 is gone" in said
    assert said.count("left out: host node1") == 1
    assert said.index("ranks: 1 instead of 2, from the consensus") < said.index("ranks: 2 instead of 1")
    assert f"horovodrun -np 2 -H node0:1,node1:1 python {TRAIN} --run-dir run --resume" in said
    assert checkpoints(own.disk(1) / "run")[-1] == checkpoints(run_dir)[-1]
    records = read_records(run_dir / "metrics.rank0.jsonl")
    steps = [record["step"] for record in records if record["kind"] == "step"]
    assert steps == list(range(1, len(steps) + 1))
