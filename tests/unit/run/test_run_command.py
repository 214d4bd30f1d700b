"""The list of hosts that `pushreduce run` is given, and the output that it gives its script."""

import os
import subprocess
import sys
from argparse import Namespace

import pytest

from pushreduce.algorithms.auto import candidates
from pushreduce.cli import run
from pushreduce.communication.interface import remedies
from pushreduce.communication.runtime.launch import read_launch
from pushreduce.run.agent.under_launcher import position_in
from pushreduce.run.ddp.request import RankPosition

WITH_RELAY = """
import subprocess, sys
from pushreduce.run.agent.relay import Outputs

outputs = Outputs()
code = subprocess.call([sys.executable, "-c", sys.argv[1]], stdout=outputs.stdout, stderr=outputs.stderr)
outputs.close()
sys.exit(code)
"""
WRITER = """
import os, sys
print(os.isatty(1), os.isatty(2), flush=True)
sys.stdin.read()
for _ in range(100):
    print("x" * 10_000, flush=True)
    os.write(2, b"y" * 10_000)
"""


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("node0:2,node1:2 a.py", "'node0:2' in --hosts looks like Horovod's slots"),
        ("localhost:4,localhost:4 a.py", "looks like Horovod's slots"),
        ("node0, node1 a.py", "the list of --hosts ends at the space after 'node0,'"),
        ("node0, node1, node2 --min-hosts 2 -m module", "write the list without spaces"),
        ("node0 , node1 a.py", "write the list without spaces"),
        ("node0 node1 a.py", "If it is a host, add it to --hosts"),
        ("node0:22,[fd00::3], a.py", "'a.py' cannot be run (no such file)"),
    ],
)
def test_a_mistake_in_the_list_of_hosts_is_named(words, cause, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["pushreduce run", "--hosts", *words.split()])
    with pytest.raises(SystemExit, match="2"):
        run.main()
    assert cause in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "is_launched", "cause"),
    [
        ("--ddp a.py", False, "--hosts is missing"),
        ("a.py --ddp --hosts node0,node1", False, "--hosts follows the script"),
        ("a.py --ssh=node0", False, "--ssh follows the script"),
        ("a.py", True, "add --ddp, or start it once on each machine with --hosts"),
        ("--ddp --processes 2 a.py", True, "--processes needs --hosts"),
        ("--ddp --hosts node0 --seed 1 a.py", False, "remove --seed"),
        ("--ddp --hosts node0 --setting pace=own -m a", False, "all ranks take the same steps"),
        ("--hosts node0 torchrun a.py", False, "or add --ddp and give it the command of one rank"),
    ],
)
def test_a_mistake_with_ddp_is_named(words, is_launched, cause, monkeypatch, capsys):
    if is_launched:
        monkeypatch.setenv("PMI_SIZE", "2")
    monkeypatch.setattr(sys, "argv", ["pushreduce run", *words.split()])
    with pytest.raises(SystemExit, match="2"):
        run.main()
    assert cause in capsys.readouterr().err


@pytest.mark.parametrize(
    "variables",
    [
        "OMPI_COMM_WORLD_SIZE=8 OMPI_COMM_WORLD_RANK=6 OMPI_COMM_WORLD_LOCAL_SIZE=4 OMPI_COMM_WORLD_LOCAL_RANK=2",
        "PMI_SIZE=8 PMI_RANK=6 MPI_LOCALNRANKS=4 MPI_LOCALRANKID=2",
        "SLURM_STEP_NUM_TASKS=8 SLURM_PROCID=6 SLURM_STEP_NUM_NODES=2 SLURM_LOCALID=2",
    ],
)
def test_a_rank_of_mpi_gets_torchruns_variables_but_keeps_its_backend(variables):
    environment = dict(each.split("=") for each in variables.split())
    job = read_launch(environment, on_terminal=False)
    position = position_in(job, environment)
    assert position == RankPosition.among(["a"] * 4 + ["b"] * 4, 6) == (6, 8, 2, 4, 1, 2)
    assert read_launch(environment | position.variables(), on_terminal=False) == job


@pytest.mark.parametrize("rank", range(7))
def test_slurms_uneven_hosts_get_torchruns_numbers(rank):
    expected = RankPosition.among("aaabbcc", rank)
    numbers = {"PROCID": rank, "LOCALID": expected.local_rank, "NODEID": expected.group_rank}
    step = {"STEP_NUM_TASKS": 7, "STEP_NUM_NODES": 3, "STEP_TASKS_PER_NODE": "3,2(x2)"}
    environment = {f"SLURM_{name}": str(value) for name, value in (numbers | step).items()}
    assert position_in(read_launch(environment, on_terminal=False), environment) == expected


@pytest.mark.parametrize(("open_output", "is_terminal"), [(os.pipe, False), (os.openpty, True)])
def test_a_script_writes_on_after_its_output_has_been_closed(open_output, is_terminal):
    reader, writer = open_output()
    command = [sys.executable, "-c", WITH_RELAY, WRITER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=writer, stderr=writer) as process:
        os.close(writer)
        with open(reader) as output:
            first_line = output.readline()
        process.communicate(timeout=60)
    assert first_line == f"{is_terminal} {is_terminal}\n"
    assert process.returncode == 0


@pytest.mark.parametrize(
    "candidate",
    [
        candidates.FORECAST.with_settings(compression="4bit:hadamard"),
        candidates.streaming(8, 2, 4, True).with_settings(worker="host"),
        candidates.only_worker(1, 1, offload=False),
    ],
    ids=["forecast", "hosts as workers", "one host"],
)
def test_printed_options_can_be_pasted_into_the_command(candidate, monkeypatch):
    monkeypatch.setattr(remedies, "_exact_options", "--algorithm allreduce")
    _, algorithm, *words = candidate.pasteable.split()
    assert set(words[::2]) == {"--setting"}
    arguments = Namespace(algorithm=algorithm, setting=words[1::2], ddp=False)
    assert (algorithm, run._settings_of(arguments)) == (candidate.algorithm, candidate.settings)
