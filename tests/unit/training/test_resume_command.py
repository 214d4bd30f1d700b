"""The resume command that a run prints repeats the way in which the run was started."""

from __future__ import annotations

import os
import shlex
import sys

import pytest

from pushreduce.research.training import launchers
from pushreduce.settings.command_line import HOSTFILE_VARIABLE, program_command


@pytest.mark.parametrize(
    ("argv0", "program", "launch"),
    [
        ("src/train.py", "python src/train.py", "pushreduce launch"),
        ("pushreduce train", "pushreduce train", "pushreduce launch"),
        ("python -m pushreduce train", "python -m pushreduce train", "python -m pushreduce launch"),
    ],
)
def test_the_training_command_names_the_launcher_and_the_program(monkeypatch, argv0, program, launch):
    monkeypatch.setattr(sys, "argv", [argv0, "--epochs", "3"])
    assert launchers.start_command(size=1, local_size=1) == program
    assert launchers.start_command(size=4, local_size=4) == f"mpirun -np 4 {program}"
    on_two_hosts = launchers.start_command(size=4, local_size=2)
    assert on_two_hosts == f"{launch} -np 4 --hostfile FILE {program}"


@pytest.mark.parametrize(
    ("argv0", "words"),
    [
        ("src/train.py", ["python", "src/train.py"]),
        ("pushreduce simulate", ["pushreduce", "simulate"]),
        ("python -m pushreduce simulate", ["python", "-m", "pushreduce", "simulate"]),
        ("my pushreduce copy/src/train.py", ["python", "my pushreduce copy/src/train.py"]),
    ],
)
def test_a_shell_splits_the_program_into_the_right_words(monkeypatch, argv0, words):
    monkeypatch.setattr(sys, "argv", [argv0])
    assert shlex.split(program_command()) == words


@pytest.mark.parametrize(
    ("parent", "local_size", "expected"),
    [
        (
            "mpirun -l -np 4 -ppn 2 -hosts a b --bind-to none --map-by slot x",
            2,
            "horovodrun -np 4 -H a:2,b:2",
        ),
        ("mpirun --allow-run-as-root --tag-output -np 4 -H a:3,b:1 x", 3, "horovodrun -np 4 -H a:3,b:1"),
        ("mpirun --allow-run-as-root --tag-output -np 4 x", 4, "horovodrun -np 4"),
        ("/bin/mpirun -np 4 -f hosts x", 2, "mpirun -np 4 -machinefile FILE"),
        ("mpirun -hosts a 2 b 2 -np 4 pushreduce train", 2, "mpirun -hosts a:2,b:2 -np 4"),
        ("mpirun -np 4 -hosts a b 3 env pushreduce train", 2, "mpirun -np 4 -machinefile FILE"),
        ("mpirun -np 4 -hosts a b 3 pushreduce train", 2, "mpirun -np 4 -hosts a,b:3"),
        ("mpirun -hosts a 2 head 2 -np 4 nice pushreduce train", 2, "mpirun -hosts a:2,head:2 -np 4 nice"),
        ("mpirun -np 4 -hosts a 2 head 2 pushreduce train", 2, "mpirun -np 4 -machinefile FILE"),
        ("mpirun -np 4 --host a:2,head:2 nice pushreduce train", 2, "mpirun -np 4 --host a:2,head:2 nice"),
        ("slurmstepd: [7.0]", 2, "srun -n 4"),
    ],
)
def test_the_launcher_that_was_used_is_named(monkeypatch, parent, local_size, expected):
    monkeypatch.setattr(sys, "argv", ["pushreduce train"])
    monkeypatch.setattr(launchers, "_ancestors", lambda: [(2, parent.split()), (1, ["init"])])
    assert launchers.start_command(4, local_size) == f"{expected} pushreduce train"


@pytest.mark.parametrize(
    ("argv0", "target"),
    [
        ("src/train.py", "src/train.py"),
        ("python -m pushreduce train", "-m pushreduce train"),
        ("pushreduce train", "-m pushreduce train"),
    ],
)
def test_torchrun_is_named_with_its_own_syntax(monkeypatch, argv0, target):
    monkeypatch.setattr(sys, "argv", [argv0])
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    assert launchers.start_command(2, 2) == f"torchrun --standalone --nproc-per-node 2 {target}"
    assert launchers.start_command(6, 2) == f"torchrun [each host's options as before] {target}"


@pytest.mark.parametrize(
    ("typed", "prefix"),
    [
        ("torchrun --nnodes=2 --node_rank=1 --master-addr node0 -m pushreduce train", "/bin/python /bin/"),
        ("mpirun -np 2 -f 'my hosts' pushreduce train", "/bin/"),
    ],
)
def test_a_launcher_of_several_hosts_is_repeated_as_it_was_typed(monkeypatch, typed, prefix):
    monkeypatch.setattr(sys, "argv", ["pushreduce train", "--epochs", "3"])
    monkeypatch.setattr(launchers, "_ancestors", lambda: [(2, shlex.split(f"{prefix}{typed} --epochs 3"))])
    if typed.startswith("torchrun"):
        monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    assert launchers.start_command(2, 1) == typed


def test_the_hostfile_of_launch_is_repeated(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["pushreduce train"])
    monkeypatch.setenv(HOSTFILE_VARIABLE, "my hosts")
    parent = "mpirun -np 4 -hosts a 2 b 2 -bind-to none pushreduce train"
    monkeypatch.setattr(launchers, "_ancestors", lambda: [(2, parent.split())])
    assert launchers.start_command(4, 2) == "pushreduce launch -np 4 --hostfile 'my hosts' pushreduce train"


@pytest.mark.parametrize(
    "launcher",
    [
        "torchrun --nnodes=2 --no-python env TOKEN=secret",
        "mpirun -np 2 -genv token secret",
        "mpirun /bin/env token=secret",
        "mpirun wrap --token=secret",
    ],
)
def test_the_values_of_variables_are_not_repeated(monkeypatch, launcher):
    monkeypatch.setattr(sys, "argv", ["pushreduce train"])
    monkeypatch.setattr(launchers, "_ancestors", lambda: [(2, f"{launcher} pushreduce train".split())])
    if launcher.startswith("torchrun"):
        monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    assert "secret" not in launchers.start_command(2, 1)


def test_a_torchrun_job_is_its_agent_and_its_options(monkeypatch):
    def job(agent, *options):
        monkeypatch.setattr(sys, "argv", ["train.py", *options])
        ancestors = [(0, ["sh", "wrapper.sh"]), (agent, ["python", "/bin/torchrun", "--no-python"])]
        monkeypatch.setattr(launchers, "_ancestors", lambda: ancestors)
        return launchers.torchrun_job()

    assert job(os.getpid()) is None
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    assert job(os.getpid()) == job(os.getpid())
    assert len({job(os.getpid()), job(os.getppid()), job(os.getpid(), "--seed", "1")}) == 3
