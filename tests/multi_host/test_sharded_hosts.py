"""Trains with `--fsdp` on emulated hosts that have different numbers of ranks and no shared disk."""

from __future__ import annotations

import json
import shutil

import pytest
from emulated import warm_launcher, warm_training
from test_launchers import mpirun_hosts

OPTIONS = (
    "--fsdp --model mlp --run-dir run --algorithm localsgd --local-steps 4 --outer nesterov --compression 4bit "
    "--copy-rank-states never --evaluate-every-epochs 100"
)


def train(cluster, torchrun: str, ranks_by_host: tuple[int, int], options: str) -> str:
    """Runs a job in each host's own disk, and returns the output of the first host."""
    processes = []
    for host, num_ranks in enumerate(ranks_by_host):
        launch = f"--nnodes 2 --node-rank {host} --master-addr node0 --nproc-per-node {num_ranks} --no-python"
        command = [torchrun, *launch.split(), *warm_training(*options.split())]
        processes.append(cluster.start("run", "--host", str(host), "--", *command, cwd=cluster.disks))
    results = [cluster.finish(each) for each in processes]
    assert [each.returncode for each in results] == [0, 0], "".join(
        each.stdout + each.stderr for each in results
    )
    return results[0].stdout + results[0].stderr


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_traffic_does_not_depend_on_the_ranks_and_a_lost_disk_is_survived(own, tmp_path):
    own.up("--hosts", "2", "--rate", "100mbit", "--private-disks", str(tmp_path / "disks"))
    torchrun, sent = warm_launcher("torchrun", tmp_path), []
    for ranks_by_host, batch_size in (((1, 1), 42), ((2, 1), 28)):  # Both take equally many steps.
        for host in (0, 1):
            shutil.rmtree(own.disk(host) / "run", ignore_errors=True)
        train(own, torchrun, ranks_by_host, f"{OPTIONS} --batch-size-per-rank {batch_size} --epochs 4")
        summary = json.loads((own.disk(0) / "run" / "summary.json").read_text())
        assert summary["top1_percent"] > 80
        sent.append(summary["whole_job"]["training"]["bytes_sent"])
    print(f"bytes sent while training: {sent}")
    assert 0 < sent[1] == pytest.approx(sent[0], rel=0.1)

    shutil.rmtree(own.disk(1) / "run")
    assert "from its consensus model" in train(own, torchrun, (2, 1), "--run-dir run --resume --epochs 5")


@pytest.mark.slow
def test_hosts_shard_under_mpi(own, tmp_path):
    own.up("--hosts", "2", "--ranks-per-host", "2")
    options = "--fsdp --model mlp --algorithm streaming --epochs 3 --batch-size-per-rank 16"
    command = warm_training(*options.split(), "--run-dir", str(tmp_path / "run"))
    own.output("mpirun", "-np", "3", *mpirun_hosts(str(own.directory)), *command)
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (summary["num_workers"], summary["algorithm"]) == (2, "localsgd")
    assert summary["top1_percent"] > 80
