"""Scripts with torch under `pushreduce run --ssh`, on the hosts of `test_run_ssh.py`."""

import json
import os
import re
import shutil
import sys

import pytest
import torch
from launch import python, run_command
from safetensors.torch import load_file
from test_run import EXACT, FINETUNE, SECONDS, await_text, finish
from test_run_ddp import SCRIPT as FOR_TORCHRUN
from test_run_ddp import under_torchrun
from test_run_ssh import ssh_with_warm_workers, terminal
from test_run_ssh_rented import wipe

__all__ = ["terminal"]
pytestmark = pytest.mark.slow


@pytest.fixture
def warm_terminal(terminal, warm_workers):
    """A terminal for scripts that import torch. Files that torch writes outside the working directory go unnoticed."""
    (terminal.folder / "ssh").write_text(ssh_with_warm_workers())
    return terminal


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    """The model that the script gives on one machine."""
    folder = tmp_path_factory.mktemp("alone")
    done = run_command(python(FINETUNE), cwd=folder, timeout_seconds=SECONDS)
    assert done.exit_code == 0, done.output
    return load_file(folder / "out/model.safetensors")


def test_a_trainer_gives_one_machines_model(terminal, alone):
    shutil.copy(FINETUNE, terminal.work)
    terminal.run("localhost,b", *EXACT, "finetune.py")
    torch.testing.assert_close(load_file(terminal.work / "out/model.safetensors"), alone, atol=1e-5, rtol=0)


@pytest.mark.usefixtures("warm_terminal")
def test_a_program_for_torchrun_gives_its_model(terminal):
    shutil.copy(FOR_TORCHRUN, terminal.work)
    terminal.run("a,b", "--ddp", *EXACT, "for_torchrun.py", "usual")
    assert (terminal.work / "rank1.pt").exists()
    expected = under_torchrun(terminal.folder, ["usual"])
    torch.testing.assert_close(torch.load(terminal.work / "rank0.pt")["usual"], expected["usual"])


@pytest.mark.usefixtures("warm_terminal")
def test_train_resumes_on_new_hosts_by_the_same_command_and_then_trains_longer(terminal):
    words = "a,b pushreduce train --algorithm sgp --model mlp --epochs 12 --emulated-step-seconds 0.05 --run-dir run"
    job = terminal.start(*words.split())
    await_text(job, "50% of each batch")
    job.terminate()
    assert finish([job], 143)[0].splitlines()[-1].endswith("stopped. The same command resumes")
    for host in "ab":
        wipe(terminal, host)
    output = terminal.run(*words.split())
    assert "resumed at epoch" in output
    assert "final model: run/model.pt" in output
    assert re.search(r"the job has finished.*\. Its files also stay in a:", output)
    assert json.loads((terminal.work / "run/summary.json").read_text())["top1_percent"] > 90
    longer = "pushreduce train --run-dir run --resume --epochs"
    assert f" {longer} N" in output
    assert "env -C" not in output
    assert "resumed at epoch 12" in terminal.run("a,b", *longer.split(), "13")


@pytest.mark.usefixtures("warm_terminal")
def test_a_trainer_resumes_on_a_new_host_in_a_renamed_directory_and_gives_one_machines_model(terminal, alone):
    shutil.copy(FINETUNE, terminal.work)
    (terminal.work / "hold4").touch()
    job = terminal.start("a", *EXACT, "finetune.py")
    await_text(job, "step 4 done")
    job.terminate()
    await_text(job, "a: stopping")
    for folder in (terminal.work, terminal.copy_on("a")):
        (folder / "hold4").unlink()
    finish([job], 143)
    wipe(terminal, "a")
    terminal.work = terminal.work.rename(terminal.folder / "renamed")
    (state_folder,) = (path for path in terminal.work.glob(".pushreduce/*") if path.name != "ssh")
    # The path of a host's Python is a part of the folder's name without --ssh.
    output = terminal.run(
        "b", "--python", f"{os.path.dirname(sys.executable)}/python3", *EXACT, "finetune.py"
    )
    assert "resuming after step" in output
    assert f"delete .pushreduce/{state_folder.name} in the directory where you start it" in output
    assert "step 4 done" not in output
    torch.testing.assert_close(load_file(terminal.work / "out/model.safetensors"), alone, atol=1e-5, rtol=0)
