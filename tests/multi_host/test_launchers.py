"""Tests plain mpirun and horovodrun on several hosts, and the host names, ssh and environment that they rely on."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path

import pytest
from conftest import NUM_HOSTS
from emulated import TRAIN, assert_oracle_agrees, environment, python, warm_training

from pushreduce.communication.mpi.startup.mpi_settings import launcher_is_open_mpi
from pushreduce.research.training.reporting.metrics import read_records

HOSTS = [f"node{index}" for index in range(NUM_HOSTS)]
NUM_WATCHED_HOSTS = 2
SECONDS_BETWEEN_LOOKS = 1.0
NAMING_HOSTS = rb"warning: rank \d+ on \S+ takes |mpirun .* --resume "
TRAINING = "--epochs 1 --checkpoint-every-epochs 1 --trace --dtype float64".split()


@cache
def mpirun_hosts(directory: str) -> list[str]:
    """Returns the options that pass the hosts to this environment's mpirun."""
    version = subprocess.run(
        ["mpirun", "--version"], env=environment(), capture_output=True, text=True
    ).stdout
    if launcher_is_open_mpi(version):
        # Maps by slot, because the tests' policy permits more ranks than cores and would put all on the first host.
        return ["--map-by", "slot", "--hostfile", f"{directory}/hostfile"]
    return ["-machinefile", f"{directory}/machinefile"]


@pytest.mark.slow
@pytest.mark.parametrize(  # One algorithm per kind of communication. test_speed_trial.py trains them all.
    ("launcher", "options", "is_shared"),
    [
        ("mpirun", "--algorithm lasgd --model mlp", False),
        ("horovodrun", "--algorithm allreduce --model mlp", True),
        ("mpirun", "--algorithm adpsgd --model mlp", False),
    ],
)
def test_training_on_all_hosts_matches_the_oracle(
    cluster, tmp_path, horovodrun, launcher, options, is_shared
):
    launcher = horovodrun if launcher == "horovodrun" else launcher
    command = [*on_all_hosts(cluster, launcher), *warm_training(*TRAINING, *options.split())]
    run_dir = train_and_replay(cluster, command, tmp_path, is_shared=is_shared)
    machines = hosts_of(run_dir)
    assert (run_dir / ".run.json").exists() != is_shared
    (checkpoint,) = (run_dir / "checkpoints").iterdir()
    assert len(list(checkpoint.glob("rank*.pt"))) == NUM_HOSTS
    assert len(json.loads((run_dir / "summary.json").read_text())["steps_per_rank"]) == NUM_HOSTS
    assert [machine["name"] for machine in machines] == HOSTS
    assert [machine["ranks"] for machine in machines] == [[rank] for rank in range(NUM_HOSTS)]


@pytest.mark.parametrize(("backend", "algorithm"), [("mpi", "sgp"), ("torch", "lasgd")])
def test_two_hosts_with_private_disks_match_the_oracle(cluster, tmp_path, backend, algorithm):
    launch = ["mpirun", "-np", "2", *mpirun_hosts(str(cluster.directory))]
    options = ["--backend", backend, "--algorithm", algorithm, "--model", "mlp"]
    address = ["env", "MASTER_ADDR=node0", "MASTER_PORT=29500"] if backend == "torch" else []
    run_dir = train_and_replay(cluster, [*launch, *address, *warm_training(*TRAINING, *options)], tmp_path)
    assert [machine["name"] for machine in hosts_of(run_dir)] == HOSTS[:2]
    assert len(list(run_dir.glob("checkpoints/*/rank*.pt"))) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "launcher", ["mpirun -np 2 -host node0:1,node1:1", "pushreduce launch -np 2 --hostfile HOSTFILE"]
)
def test_the_command_for_resuming_works_as_printed(cluster, tmp_path, launcher):
    def output_of(command):
        done = cluster.finish(cluster.start("run", "--", *shlex.split(command), cwd=cluster.disks))
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    launcher = launcher.replace("HOSTFILE", f"{cluster.directory}/hostfile")
    # The ranks start cold, because they look for mpirun among their ancestors.
    first = output_of(f"{launcher} pushreduce train --model mlp --epochs 1 --run-dir {tmp_path.name}")
    (printed,) = re.findall(rf"({re.escape(launcher)} .* --resume --epochs) N", first)
    assert "resumed at epoch 1.0" in output_of(f"{printed} 2")


COUNT_OWN_LISTENERS = """
import os, subprocess
from mpi4py import MPI
lines = subprocess.run(["ss", "-Hltunp"], capture_output=True, text=True, check=True).stdout.splitlines()
own = [line for line in lines if f"pid={os.getpid()}," in line and line.count("pid=") == 1]  # else the launcher's
print("listens to", len(own), flush=True)
MPI.COMM_WORLD.Barrier()
"""
LAUNCHERS = {"mpirun", "mpiexec.hydra", "hydra_pmi_proxy", "prterun", "prted", "orted", "sshd"}


@pytest.mark.slow
def test_only_mpi_and_its_launcher_listen_and_results_name_no_host(cluster, tmp_path):
    """The check runs while SGP, which uses all features of MPI, trains on all hosts and matches its oracle."""
    bare = cluster.output(*on_all_hosts(cluster, "mpirun"), "python", "-c", COUNT_OWN_LISTENERS)
    (num_of_mpi,) = set(map(int, re.findall(r"listens to (\d+)", bare)))
    of_rank = defaultdict(set)

    def look() -> None:
        for namespace in cluster.namespaces()[:NUM_WATCHED_HOSTS]:
            command = ["ss", "-N", namespace.name, "-Hltunp"]
            sockets = subprocess.run(command, capture_output=True, text=True, check=True).stdout
            for line in sockets.splitlines():
                holders = re.findall(r'"([^"]+)",pid=(\d+)', line)
                # Ranks may inherit the launcher's sockets.
                if holders and not LAUNCHERS & {name for name, _ in holders}:
                    of_rank[min(int(pid) for _, pid in holders)].add(line.split()[4])

    options = "--algorithm sgp --tau 1 --slot-patience-seconds 0".split()
    # The watched ranks start cold, because a library could open a port while it is being imported.
    watched, warm = "|".join(HOSTS[:NUM_WATCHED_HOSTS]), shlex.join(python())
    start = f'case $(hostname) in {watched}) exec python "$@" ;; *) exec {warm} "$@" ;; esac'
    command = [*on_all_hosts(cluster, "mpirun"), "sh", "-c", start, "sh", str(TRAIN), *TRAINING, *options]
    run_dir = train_and_replay(cluster, command, tmp_path, meanwhile=look)
    assert [len(addresses) for addresses in of_rank.values()] == [num_of_mpi] * NUM_WATCHED_HOSTS, of_rank
    naming = [
        path.name
        for path in run_dir.rglob("*")
        # The log's command for resuming may name hosts, and so does a busy machine's warning about a slow one.
        if path.is_file()
        and any(host.encode() in re.sub(NAMING_HOSTS, b"", path.read_bytes()) for host in HOSTS)
    ]
    assert naming == ["environment.json"], (run_dir / "log.txt").read_text()


def on_all_hosts(cluster, launcher: str) -> list[str]:
    """Returns the launcher and its options for one rank on each host."""
    hosts = ["--hostfile", f"{cluster.directory}/hostfile"]
    if launcher == "mpirun":
        hosts = mpirun_hosts(str(cluster.directory))
    return [launcher, "-np", str(NUM_HOSTS), *hosts]


@pytest.mark.slow
def test_two_hosts_as_workers_match_the_oracle_and_resume_without_the_first_disk(
    cluster, tmp_path, horovodrun
):
    """The hosts' leaders first average gradients through Horovod, and then exchange messages through their windows."""
    launch = [horovodrun, "-np", "4", "-H", "node0:2,node1:2"]
    options = "--worker host --algorithm sgp --tau 1 --allreduce-warmup-steps 2 --model mlp"
    run_dir = train_and_replay(cluster, [*launch, *warm_training(*TRAINING, *options.split())], tmp_path)
    assert [machine["ranks"] for machine in hosts_of(run_dir)] == [[0, 1], [2, 3]]
    first = json.loads((run_dir / "summary.json").read_text())

    shutil.rmtree(run_dir)
    resume = warm_training("--run-dir", run_dir.name, "--resume", "--no-trace", "--epochs", "2")
    done = cluster.finish(cluster.start("run", "--", *launch, *resume, cwd=cluster.disks))
    assert done.returncode == 0, done.stdout + done.stderr
    log = (run_dir / "log.txt").read_text()
    assert log.index("epoch 1.0") < log.index("resumed at epoch 1.0") < log.index("epoch 2.0")
    assert "consensus model and resets" not in log
    summary = json.loads((run_dir / "summary.json").read_text())
    assert (summary["num_ranks"], summary["num_workers"]) == (4, 2)
    for rank in range(4):
        records = read_records(run_dir / f"metrics.rank{rank}.jsonl")
        steps = [record["step"] for record in records if record["kind"] == "step"]
        assert steps == list(range(1, len(steps) + 1))
        assert len(steps) > first["steps_per_rank"][rank]
    on_hosts = [sorted(os.listdir(cluster.disk(host) / run_dir.name / "tensorboard")) for host in (0, 1)]
    assert on_hosts[0] == on_hosts[1]
    assert len(on_hosts[0]) == 2


def train_and_replay(
    cluster,
    command: list[str],
    tmp_path: Path,
    meanwhile: Callable[[], None] | None = None,
    *,
    is_shared: bool = False,
) -> Path:
    """Trains, checks the run against the oracle, and returns rank 0's run directory.

    Args:
        is_shared: Whether the hosts share the run directory. By default, each has it on its own disk.
        meanwhile: A function that is called repeatedly while the command runs.
    """
    name = tmp_path.name
    process = cluster.start(
        "run", "--", *command, "--run-dir", name, cwd=tmp_path if is_shared else cluster.disks
    )
    while meanwhile and process.poll() is None:
        meanwhile()
        with suppress(subprocess.TimeoutExpired):
            process.wait(SECONDS_BETWEEN_LOOKS)
    out, err = process.communicate(timeout=120)
    assert process.returncode == 0, out + err
    run_dir = (tmp_path if is_shared else cluster.disk(0)) / name
    assert_oracle_agrees(run_dir)
    return run_dir


def hosts_of(run_dir: Path) -> list[dict]:
    return json.loads((run_dir / "environment.json").read_text())["hosts"]


def test_every_host_has_its_own_name_shared_memory_and_interface(cluster):
    cluster.output("touch", "/dev/shm/only_here", host=0)
    for index, host in enumerate(HOSTS):
        said = cluster.output(
            "sh", "-c", "hostname; ls /dev/shm; ls /sys/class/net; getent hosts node1", host=index
        )
        address = json.loads((cluster.directory / "cluster.json").read_text())["network"]
        shared_memory = ["only_here"] if index == 0 else []
        assert said.split() == [host, *shared_memory, "eth0", "lo", f"10.78.{address}.2", "node1"]


LOOK_AT_HOST = """
import os, platform, socket
print(socket.gethostname(), platform.node(), socket.gethostbyname("node1"), os.getcwd())
print([os.readlink(f"/proc/self/ns/{kind}") for kind in sorted(os.listdir("/proc/self/ns"))])
"""


def test_a_warm_start_is_in_the_same_host_as_a_cold_one(cluster, tmp_path):
    program = tmp_path / "look.py"
    program.write_text(LOOK_AT_HOST)
    cold = cluster.output("python", str(program), host=2)
    assert cold.startswith("node2 node2 ")
    assert cluster.output(*python(str(program)), host=2) == cold


@pytest.mark.slow
def test_ssh_reaches_every_host_with_the_environment(cluster):
    for host in HOSTS:
        command = "hostname; command -v python; echo $OMP_NUM_THREADS $0; cat; exit 7"
        script = f"echo input | ssh -o BatchMode=yes {host} '{command}'; echo $?; ssh -n {host} -T cat"
        said = cluster.output("sh", "-c", script, host=NUM_HOSTS - 1).split()
        assert said[:3] == [host, f"{sys.prefix}/bin/python", "1"]
        assert said[-2:] == ["input", "7"]


def test_ssh_keeps_the_path_when_no_shell_has_called_it(cluster):
    """Without SHLVL, a bash that sshd starts would read ~/.bashrc, which may change PATH."""
    found = cluster.output("env", "-u", "SHLVL", "ssh", "node1", "command -v python")
    assert found == f"{sys.prefix}/bin/python"


def test_run_passes_on_the_working_directory_and_the_exit_code(cluster, tmp_path):
    process = cluster.start("run", "--", "sh", "-c", "pwd; exit 5", cwd=tmp_path)
    assert process.communicate(timeout=60)[0].strip() == str(tmp_path)
    assert process.returncode == 5


@pytest.mark.slow
def test_streaming_makes_unequal_hosts_workers_at_their_own_pace(own, tmp_path):
    """`tests/end_to_end/test_sharding.py` has such hosts on the torch backend."""
    own.up("--hosts", "2", "--ranks-per-host", "2", "--rate", "20mbit")
    options = f"--algorithm streaming --model mlp --epochs 4 --run-dir {tmp_path / 'run'}"
    options += " --emulated-step-seconds 0.1 --emulated-rank-slowness 1 1 4 4"
    launch = ["mpirun", "-np", "4", *mpirun_hosts(str(own.directory))]
    own.output(*launch, *warm_training(*options.split()))
    assert "--pace own --worker host`, because" in (tmp_path / "run" / "log.txt").read_text()
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    fast, _, slow, _ = summary["steps_per_rank"]
    assert (summary["num_workers"], fast > slow) == (2, True)
    assert summary["epochs"] == pytest.approx(4, abs=0.03)
