"""`pushreduce launch` with fake mpirun and ssh programs: the commands that it builds, and unreachable hosts."""

from __future__ import annotations

import errno
import getpass
import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from experiments.harness.checkout import PUSHREDUCE
from pushreduce.research.cluster.check.answers import ask
from pushreduce.research.cluster.hostfile import Host
from pushreduce.research.cluster.launch import (
    environment_of_launcher,
    mpirun_command,
    mpirun_is_open_mpi,
    read_hosts,
    why_unreachable,
)

ROOT = Path(__file__).parents[3]
VERSIONS = {
    "mpich": "HYDRA build details:\n    Version:      5.0.2",
    "openmpi": "mpirun (Open MPI) 5.0.11",
}


def program(directory: Path, name: str, text: str) -> None:
    path = directory / name
    path.write_text("#!/bin/sh\n" + text + "\n")
    path.chmod(0o755)


@pytest.fixture
def launch(tmp_path: Path):  # type: ignore[no-untyped-def]
    """Runs `pushreduce launch` with an mpirun that prints its arguments and an ssh that runs the given script."""

    def run(*arguments: str, mpi: str = "mpich", ssh: str = "exit 0", hosts: str | None = None):  # type: ignore[no-untyped-def]
        program(
            tmp_path,
            "mpirun",
            f'[ "$1" != --version ] || {{ echo "{VERSIONS[mpi]}"; exit; }}; echo "$@"; exit 7',
        )
        program(tmp_path, "ssh", ssh)
        hostfile = []
        if hosts is not None:
            (tmp_path / "hosts").write_text(hosts)
            hostfile = ["--hostfile", str(tmp_path / "hosts")]
        environment = {
            **os.environ,
            "PATH": f"{tmp_path}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT / "src"),
            "MY_SETTING": "1",
        }
        return subprocess.run(
            [sys.executable, str(PUSHREDUCE), "launch", *hostfile, *arguments],
            capture_output=True,
            text=True,
            env=environment,
            timeout=60,
        )

    return run


@pytest.mark.parametrize("mpi", ["mpich", "openmpi"])
def test_unequal_slots_and_all_ranks(launch, mpi: str) -> None:  # type: ignore[no-untyped-def]
    result = launch(
        "--dry-run", "python", "train.py", "--tau-max", "5", mpi=mpi, hosts="a slots=4\n\nb:2 # small\n"
    )
    words = result.stdout.split()
    assert result.returncode == 0, result.stderr
    assert words[:3] == ["mpirun", "-np", "6"]
    assert "a:4,b:2" in words
    assert words[-4:] == ["python", "train.py", "--tau-max", "5"]
    assert ("MY_SETTING" in words) == (mpi == "openmpi"), "MPICH forwards by itself"
    assert "SSH_CONNECTION" not in words


def test_it_becomes_mpirun(launch) -> None:  # type: ignore[no-untyped-def]
    result = launch("-np", "3", "true")
    assert result.returncode == 7, "mpirun's exit code is the launcher's"
    assert result.stdout.split() == ["-np", "3", "-hosts", "localhost:3", "-bind-to", "none", "true"]


@pytest.mark.parametrize(
    ("arguments", "hosts", "wrong"),
    [
        (["-np", "7", "true"], "a:4\nb:2", "-np 7, but the hosts have 6 slots"),
        (["-np", "0", "true"], None, "-np 0"),
        (["true"], None, "give the number of ranks"),
        (["-np", "2"], None, "no program to start"),
        (["true"], "a:4\nb c d", ":2: 'b c d' is not a host"),
        (["--hostfile", "/nowhere/hosts", "true"], None, "cannot read the hostfile /nowhere/hosts"),
    ],
)
def test_mistakes_are_one_line(launch, arguments: list[str], hosts: str | None, wrong: str) -> None:  # type: ignore[no-untyped-def]
    result = launch(*arguments, hosts=hosts)
    assert result.returncode == 2
    assert result.stderr.startswith("error: ")
    assert wrong in result.stderr
    assert result.stderr.count("\n") == 1


def ssh_to(address: str, port: int, otherwise: str) -> str:
    return f'[ "$1" = -G ] && {{ echo "hostname {address}"; echo "port {port}"; exit; }}; {otherwise}'


@pytest.mark.parametrize("num_failures", [1, 2])
def test_a_host_that_has_just_come_back_is_reachable(num_failures: int, tmp_path: Path, monkeypatch) -> None:
    """The kernel fails a connection that joins an ARP lookup from before the host's return."""
    program(tmp_path, "ssh", ssh_to("127.0.0.1", 22, "exit 0"))
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    no_route = OSError(errno.EHOSTUNREACH, "No route to host")
    monkeypatch.setattr(socket, "create_connection", Mock(side_effect=[no_route] * num_failures + [Mock()]))
    problem = why_unreachable(Host("far", 1, 1))
    assert problem is None if num_failures == 1 else "No route to host" in problem


def test_ssh_tells_name_port_key_and_checkout_apart(launch) -> None:  # type: ignore[no-untyped-def]
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        port = bound.getsockname()[1]
        no_name = launch("true", hosts="far:2", ssh=ssh_to("name.invalid", 22, "exit 0"))
        no_port = launch("true", hosts="far:2", ssh=ssh_to("127.0.0.1", port, "exit 0"))
        bound.listen()
        no_key = launch("true", hosts="far:2", ssh=ssh_to("127.0.0.1", port, "echo Denied >&2; exit 255"))
        no_checkout = launch("true", hosts="far:2", ssh=ssh_to("127.0.0.1", port, "exit 1"))
        fine = launch("true", hosts="# one\nfar:2", ssh=ssh_to("127.0.0.1", port, "exit 0"))
    assert "host far (line 1): the name name.invalid does not resolve" in no_name.stderr
    assert f"port {port} does not answer" in no_port.stderr
    assert "(Denied); try: ssh-copy-id far" in no_key.stderr
    assert "put the checkout at the same path" in no_checkout.stderr
    for run in (no_name, no_port, no_key, no_checkout):
        assert run.returncode == 2
        assert re.search("error: run `pushreduce check-cluster .*/hosts` for a diagnosis", run.stderr)
    assert "if the ranks do not start, run `pushreduce check-cluster" in fine.stderr
    assert fine.stdout.split()[:4] == ["-np", "2", "-hosts", "far:2"], fine.stderr


def test_a_slurm_job_needs_no_ssh(launch, monkeypatch: pytest.MonkeyPatch) -> None:  # type: ignore[no-untyped-def]
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    result = launch("true", hosts="far:2", ssh="exit 255")
    assert (result.stdout.split()[:4], result.stderr) == (["-np", "2", "-hosts", "far:2"], "")


@pytest.fixture
def ssh_calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Installs an ssh that records its arguments in the returned file and connects to nothing."""
    calls = tmp_path / "calls"
    program(tmp_path, "ssh", f'printf "%s\\n" "$*" >> {calls}; echo "proxycommand none"')
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    return calls


def test_the_probe_and_the_cluster_check_log_in_as_the_user(ssh_calls: Path) -> None:
    ask([Host("far.invalid", 2, 1, "ann")])
    configuration, probe, query = dict.fromkeys(ssh_calls.read_text().splitlines())
    assert configuration == "-G ann@far.invalid"
    assert " ann@far.invalid test -d " in probe
    assert " ann@far.invalid cd " in query


@pytest.mark.skipif(shutil.which("mpirun") is None, reason="needs mpirun")
def test_the_real_mpirun_logs_in_as_the_user(ssh_calls: Path, tmp_path: Path) -> None:
    program(tmp_path, "ssh", f'echo "$@" >> {ssh_calls}; exit 255')
    command = mpirun_command(mpirun_is_open_mpi(), [Host("far.invalid", 2, 1, "ann")], 2, ["true"])
    environment = environment_of_launcher() | {
        "HYDRA_LAUNCHER": "ssh",
        "HYDRA_LAUNCHER_EXEC": str(tmp_path / "ssh"),
    }
    subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, timeout=60)
    assert "ann@far.invalid" in ssh_calls.read_text().split()


@pytest.mark.parametrize(
    ("is_open_mpi", "option", "expected"),
    [(True, "--hostfile", "ann@a slots=2\nb slots=1\n"), (False, "-f", "a:2 user=ann\nb:1\n")],
)
def test_users_are_passed_in_a_hostfile(
    ssh_calls: Path, is_open_mpi: bool, option: str, expected: str
) -> None:
    command = mpirun_command(is_open_mpi, [Host("a", 2, 1, "ann"), Host("b", 1, 2)], 3, ["true"])
    assert Path(command[command.index(option) + 1]).read_text() == expected


def test_more_hosts_than_fit_into_an_argument_are_passed_in_a_hostfile(ssh_calls: Path) -> None:
    command = mpirun_command(False, [Host(f"node{n}", 1, 1) for n in range(20_000)], 20_000, ["true"])
    assert len(Path(command[command.index("-f") + 1]).read_text().splitlines()) == 20_000


@pytest.mark.parametrize(
    ("name", "where"),
    [("LocalHost", "on this machine"), ("alias", "on this machine"), ("far", "in a Slurm job")],
)
def test_a_user_that_mpirun_would_ignore_is_refused(
    ssh_calls: Path, name: str, where: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostbyname", {"alias": "127.0.0.1"}.__getitem__)
    if "Slurm" in where:
        monkeypatch.setenv("SLURM_JOB_ID", "7")
    (path := tmp_path / "hosts").write_text(f"{getpass.getuser()}@{name}:2")
    assert read_hosts(path, None) == [Host(name, 2, 1)]
    path.write_text(f"someone-else@{name}:2")
    with pytest.raises(ValueError, match=f"hosts:1: mpirun starts ranks {where}.*cannot run as someone-else"):
        read_hosts(path, None)


@pytest.mark.parametrize("is_open_mpi", [True, False])
def test_the_visible_gpus_are_not_forwarded(is_open_mpi: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "6,7")
    monkeypatch.setenv("NCCL_DEBUG", "INFO")
    command = mpirun_command(is_open_mpi, [Host("a", 1, 1), Host("b", 1, 2)], 2, ["python"])
    words = ",".join(command).split(",")
    assert "NCCL_DEBUG" in words
    assert "CUDA_VISIBLE_DEVICES" not in words
