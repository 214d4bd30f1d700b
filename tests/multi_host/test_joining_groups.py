"""Hosts with several ranks that also average among themselves, because a third has a slow link."""

import json

import pytest
from emulated import warm_launcher, warm_training


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_hosts_with_several_ranks_form_a_group_and_end_with_one_model(own, tmp_path):
    own.up("--hosts", "3", "--rate", "100mbit", "--private-disks", str(tmp_path / "disks"))
    own.call("change", "--rate", "100kbit", "--host", "2").check_returncode()
    options = "--algorithm auto --join node0,node1,node2 --dataset synthetic --image-size 36 --model mlp --run-dir run"
    options += " --num-synthetic-samples 1000 --batch-size-per-rank 8 --emulated-step-seconds 0.2 --epochs 8"
    options += " --optimizer adamw --learning-rate 1e-3 --evaluate-every-epochs 8"
    launch = [
        "env",
        "PUSHREDUCE_SECRET=the secret of this test",
        warm_launcher("torchrun", tmp_path),
        "--standalone",
    ]
    jobs = []
    for host, num_ranks in zip("012", "221", strict=True):
        words = [*launch, "--nproc-per-node", num_ranks, "--no-python", *warm_training(*options.split())]
        jobs.append(own.start("run", "--host", host, "--", *words, cwd=own.disks))
    results = [own.finish(each, 400) for each in jobs]
    for done in results:
        assert done.returncode == 0, done.stdout + done.stderr
    assert "node0 and node1 also average among themselves" in results[0].stdout + results[0].stderr
    summaries = [json.loads((own.disk(each) / "run" / "summary.json").read_text()) for each in range(3)]
    losses = [each["validation_loss"] for each in summaries]
    assert losses == pytest.approx([losses[0]] * 3)  # Other ranks add them up in another order.
    assert summaries[0]["top1_percent"] > 50
