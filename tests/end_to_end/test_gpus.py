"""Runs the programs in `gpus/`, which use mock GPUs on real ranks."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest
from launch import ROOT, is_open_mpi, launched, python, run_command

PROGRAMS = Path(__file__).with_name("gpus")
VARIABLES = {"PYTHONPATH": os.pathsep.join([str(ROOT / "src"), str(PROGRAMS)])}


def run(num_ranks, program, *arguments, cwd):
    command = launched(num_ranks, python(str(PROGRAMS / program), *arguments))
    return run_command(command, cwd=cwd, env=VARIABLES)


def test_cuda_tensors_are_staged_unless_all_ranks_have_nccl(tmp_path):
    finished = run(3, "averages.py", cwd=tmp_path)
    assert (finished.exit_code, finished.output.count("all checks passed")) == (0, 3), finished.output
    assert finished.output.count("note: Horovod has no NCCL on rank 1, so GPU tensors are sent through") == 1
    assert finished.output.count("instead of NCCL, because the script has an NCCL group") == 1
    assert finished.output.count("NCCL is 2.0 on rank 0 but 2.1 on rank 1") == 1


def test_the_torch_backend_uses_nccl_on_a_side_stream(tmp_path):
    finished = run(2, "torch_averages.py", cwd=tmp_path)
    assert (finished.exit_code, finished.output.count("all checks passed")) == (0, 2), finished.output
    assert finished.output.count("instead of NCCL, because the script has an NCCL group") == 1


@pytest.mark.slow
@pytest.mark.parametrize("wait", ["poll", "barrier"])
def test_no_wait_outlives_horovods_thread(wait, tmp_path):
    finished = run(2, "failed_thread.py", wait, cwd=tmp_path)
    assert finished.exit_code == 1, finished.output
    assert finished.output.count("the healthy thread was left alone") == 2
    assert "Horovod background loop uncaught exception" in finished.output
    assert "Horovod's background thread has stopped on rank 1" in finished.output


@pytest.mark.slow
def test_each_rank_of_a_trainer_gets_one_gpu(tmp_path):
    finished = run(2, "eight_gpus.py", cwd=tmp_path)
    assert (finished.exit_code, finished.output.count("all checks passed")) == (0, 2), finished.output


RESTORE = """
import json, os, sys
from mpi4py import MPI
from pushreduce.communication.mpi import connection

if sys.argv[1] == "started":
    connection._has_cuda_started = lambda: True
said = connection.restore_visible_gpus(MPI.COMM_WORLD.allgather)
values = MPI.COMM_WORLD.gather(os.environ.get("CUDA_VISIBLE_DEVICES"))
if values:
    print(json.dumps([values, said]))
"""


@pytest.mark.slow_except("*-expected0-*", "*-expected3-*")
@pytest.mark.parametrize(
    ("of_second_host", "prefix", "cuda", "expected", "said"),
    [
        ("", [], "idle", ["6,7", None], "note: CUDA_VISIBLE_DEVICES=6,7 applies only to the first host"),
        ("CUDA_VISIBLE_DEVICES=1", [], "idle", ["6,7", "1"], "note: "),
        ("", ["env", "CUDA_VISIBLE_DEVICES=3"], "idle", ["3", "3"], ""),
        ("", [], "started", ["6,7", "6,7"], "warning: mpirun has copied CUDA_VISIBLE_DEVICES=6,7"),
    ],
)
def test_the_first_hosts_visible_gpus_stay_there(of_second_host, prefix, cuda, expected, said, tmp_path):
    """The second host is another loopback address, and its ssh is a script that drops the variable as ssh does."""
    if is_open_mpi():
        pytest.skip("only MPICH's mpirun forwards the variable")
    ssh = tmp_path / "ssh"
    ssh.write_text(f'#!/bin/sh\nshift 2\nexec env -u CUDA_VISIBLE_DEVICES {of_second_host} sh -c "$*"\n')
    ssh.chmod(0o755)
    hosts = ["-hosts", "localhost,127.0.0.2", "-localhost", "127.0.0.1"]
    command = ["mpirun", "-launcher", "ssh", "-launcher-exec", str(ssh), *hosts, "-np", "2", *prefix]
    finished = run_command(
        [*command, sys.executable, "-c", RESTORE, cuda],
        cwd=tmp_path,
        env={**VARIABLES, "CUDA_VISIBLE_DEVICES": "6,7"},
    )
    assert finished.exit_code == 0, finished.output
    values, line = json.loads(finished.output.strip().splitlines()[-1])
    assert values == expected
    assert line.startswith(said) if said else line == ""
