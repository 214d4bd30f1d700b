"""Runs the manual's torchrun commands on hosts with private disks."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from elastic_job import ElasticJob
from emulated import IMPATIENT_TRAIN, ROOT, python, warm_launcher
from linked_environment import build_wheel, copy_sources, install
from safetensors.torch import load_file
from tiny_pretrained import save_model

CHAT_TEMPLATE = "{% for each in messages %}{{ each.role }}: {{ each.content }}{{ eos_token }}{% endfor %}"


def documented(document: str, kind: str) -> list[str]:
    """Returns the torchrun commands of the block that follows `<!-- tested: KIND -->`."""
    (block,) = re.findall(
        rf"<!-- tested: {kind} -->\n```bash\n(.*?)```", (ROOT / document).read_text(), re.DOTALL
    )
    lines = (" ".join(line.split("#")[0].split()) for line in block.replace("\\\n", " ").splitlines())
    return [line for line in lines if "torchrun" in line]


def listening_addresses(cluster, host: int) -> set[str]:
    (namespace,) = (each for each in cluster.namespaces() if each.name.endswith(f"node{host}"))
    lines = subprocess.run(
        ["ss", "-N", namespace.name, "-Hltunp"], capture_output=True, text=True, check=True
    )
    return {line.split()[4] for line in lines.stdout.splitlines() if '"sshd"' not in line}


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_manual_trains_on_two_hosts_without_mpi_or_horovod(cluster, tmp_path):
    """Each host has its own environment at its own path, and nothing else on PATH: no compiler, mpirun or ssh."""
    copy_sources(tmp_path / "sources")
    wheel = build_wheel(tmp_path / "sources", tmp_path)
    prefixes = [tmp_path / "first", tmp_path / "elsewhere" / "second"]
    for host, prefix in enumerate(prefixes):
        install(wheel.as_uri(), prefix, with_mpi=False)
        (cluster.disk(host) / f"work{host}").mkdir()
    commands = documented("docs/several_hosts.md", "torchrun")
    processes = []
    for host, prefix in enumerate(prefixes):
        # The option only shortens the runs.
        script = " && ".join([f"cd work{host}", *(f"{command} --epochs 3" for command in commands)])
        bare = [
            "env",
            "-i",
            f"PATH={prefix}/bin",
            f"HOME={Path.home()}",
            f"N={host}",
            "/bin/sh",
            "-c",
            script,
        ]
        processes.append(cluster.start("run", "--host", str(host), "--", *bare, cwd=cluster.disks))
    listening = [set(), set()]
    while processes[0].poll() is None:
        for host in (0, 1):
            listening[host] |= listening_addresses(cluster, host)
        try:
            processes[0].wait(0.5)
        except subprocess.TimeoutExpired:
            assert processes[1].poll() in (None, 0), processes[1].communicate()
    for done in map(cluster.finish, processes):
        assert done.returncode == 0, done.stdout + done.stderr

    summaries = {}
    for run_dir in (cluster.disk(0) / "work0" / "runs").iterdir():
        summary, recorded = (
            json.loads((run_dir / f"{name}.json").read_text()) for name in ("summary", "environment")
        )
        summaries[summary["algorithm"]] = summary
        assert recorded["backend"] == "torch"
        assert [host["name"] for host in recorded["hosts"]] == ["node0", "node1"]
        assert (run_dir / "metrics.rank1.jsonl").stat().st_size > 0
        assert len(list(run_dir.glob("checkpoints/*/rank*.pt"))) == 2
    assert summaries.keys() - {"allreduce", "localsgd"} == {"sgp"}
    assert len(summaries) == 2
    assert all(summary["top1_percent"] > 80 for summary in summaries.values())

    # The manual says what listens: torchrun's store on all interfaces, and the ranks on their own addresses only.
    for host, expected in enumerate([{"*:29500"}, set()]):
        own = cluster.output("getent", "hosts", f"node{host}").split()[0]
        assert any(address.startswith(f"{own}:") for address in listening[host])
        assert {each for each in listening[host] if each.split(":")[0] not in (own, "127.0.0.1")} == expected


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("warm_workers")
@pytest.mark.parametrize("program", ["script", "recipe"])
def test_the_tutorial_fine_tunes_on_two_hosts_with_a_slow_link(program, own, tmp_path):
    """A folder with a tiny model has the name of the Hub's model, so the commands run as they are written."""
    own.up("--hosts", "2", "--rate", "8mbit", "--private-disks", str(tmp_path / "disks"))
    marked = re.findall(
        r"<!-- tested: (\S+) -->\n```\w+\n(.*?)```", (ROOT / "docs/tutorial.md").read_text(), re.DOTALL
    )
    commands = "".join(block for kind, block in marked if kind == "two_hosts")
    if program == "recipe":
        train = "pushreduce train --algorithm auto --recipe lora --data-dir chats.jsonl --epochs 5"
        commands = commands.replace("finetune.py", f"{train} --learning-rate 1e-3 --run-dir")
    variables, processes = ["HF_HUB_OFFLINE=1", "PUSHREDUCE_SECRET=the secret of this test"], []
    for host in (0, 1):
        save_model(own.disk(host) / "HuggingFaceTB" / "SmolLM2-135M")
        save_model(own.disk(host) / "HuggingFaceTB" / "SmolLM2-135M-Instruct", chat_template=CHAT_TEMPLATE)
        shutil.copy(ROOT / "examples" / "finetune.py", own.disk(host))
        subprocess.run(
            [sys.executable, "-c", dict(marked)["make_chats.py"]], cwd=own.disk(host), check=True, timeout=60
        )
    for host in (0, 1):
        words = ["env", *variables, "sh", "-ec", commands]
        processes.append(own.start("run", "--host", str(host), "--", *words, cwd=own.disks))
    for done in map(own.finish, processes):
        assert done.returncode == 0, done.stdout + done.stderr

    if program == "script":
        first, second = (
            load_file(own.disk(host) / "runs/two_machines/adapter_model.safetensors") for host in (0, 1)
        )
        torch.testing.assert_close(first, second)
        assert all(weights.any() for weights in first.values())  # Half of the matrices start from zero.
        return
    run_dir = own.disk(0) / "runs" / "two_machines"
    summary = json.loads((run_dir / "summary.json").read_text())
    assert summary["num_ranks"] == 2
    assert summary["validation_loss"] < summary["validation_loss_before"]
    assert (run_dir / "model" / "adapter_model.safetensors").is_file()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_an_elastic_job_continues_when_a_host_joins_and_when_rank_0_dies_with_its_disk(own, tmp_path):
    own.up("--hosts", "3", "--rate", "100mbit", "--private-disks", str(tmp_path / "disks"))
    launch = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 torchrun --nnodes 2:4 --max-restarts 100"
    launch += " --rdzv-backend c10d --rdzv-endpoint node2 --rdzv-conf last_call_timeout=5"
    options = "--run-dir runs/long --auto-resume --checkpoint-every-epochs 1"
    # A test above starts `torchrun -m pushreduce train` cold. Here, that would take ten imports of torch.
    launch = launch.replace("torchrun", warm_launcher("torchrun", tmp_path))
    rank = python(str(IMPATIENT_TRAIN), relays_signals=True)
    options += " --model mlp --epochs 1000 --emulated-step-seconds 0.05"
    job = ElasticJob(own, ["env", *launch.split(), "--no-python", *rank, *options.split()])
    job.join(1)
    job.join(2)
    began = job.wait_for_training(0.0)
    for event in (lambda: job.join(0), lambda: job.kill(0, wipe_disk=True)):
        reached = job.evaluations()[-1][1]
        event()
        began = job.wait_for_training(began, num_evaluations=3)
        ((_, resumed),) = job.found(r"resumed at epoch ([\d.]+)", began)
        assert resumed >= reached - 2.1, job.output()  # The newest checkpoint may not have been copied yet.
    assert [size for _, size in job.found(r"using lasgd with (\d+) ranks")][-2:] == [3, 2]
    assert "stopped before its end and saved a checkpoint" in job.output()
    (run_dir,) = (own.disk(1) / "runs").iterdir()
    assert "epoch 1.0" in (run_dir / "log.txt").read_text()
