"""Starts a program on the hosts of a hostfile with the mpirun of this environment, MPICH's or Open MPI's.

    scripts/launch -np 4 python src/train.py                                      this machine
    scripts/launch --hostfile hostfiles/gpu_cluster python src/train.py --tau-max 5   all slots of a hostfile
    scripts/launch -np 6 --hostfile hostfiles/unequal --dry-run python src/train.py    print the command only

First tries to reach every host by ssh, and says whether the name, port, key or checkout is what is missing.
The variables of this shell's environment go to all ranks. Needs the activated environment.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import NoReturn

from pushreduce.cluster.launcher import Launcher
from pushreduce.communication.mpi.startup import hostfile
from pushreduce.communication.mpi.startup.hostfile import Host
from pushreduce.communication.mpi.startup.mpi_settings import launcher_is_open_mpi

_ANSWERS_WITHIN_SECONDS = 60.0
# What belongs to this host or to this shell, not to the job.
_NOT_FORWARDED = re.compile(
    r"(_|PWD|OLDPWD|SHLVL|HOME|HOSTNAME|HOST|USER|LOGNAME|MAIL|TERM|DISPLAY|LS_COLORS|TMPDIR|BASH_FUNC_.*"
    r"|SSH_.*|XDG_.*|DBUS_.*|SLURM_.*|PMI_.*|PMIX_.*|OMPI_.*|PRTE_.*)"
)


def main() -> None:
    """Command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("-np", "-n", type=int, dest="num_ranks", help="ranks (default: all slots)")
    parser.add_argument("--hostfile", type=Path, help="hosts and slots (default: this machine)")
    parser.add_argument("--dry-run", action="store_true", help="print the command instead")
    parser.add_argument("program", nargs=argparse.REMAINDER, help="the program and its arguments")
    arguments = parser.parse_args()
    if not arguments.program:
        fail("no program to start; for example: scripts/launch -np 4 python src/train.py")
    try:
        hosts = read_hosts(arguments.hostfile, arguments.num_ranks)
        num_ranks = number_of_ranks(hosts, arguments.num_ranks)
        is_open_mpi = mpirun_is_open_mpi()
        command = mpirun_command(is_open_mpi, hosts, num_ranks, arguments.program)
    except ValueError as error:
        fail(str(error))
    if arguments.dry_run:
        print(shlex.join(command))
        return
    look_closer = f"scripts/check_cluster {arguments.hostfile} says what is to be repaired where"
    if problems := unreachable(hosts):
        fail("\nerror: ".join([*problems.values(), look_closer]))
    # Now: behind a firewall ranks wait for each other, and nobody can say so.
    if reached_by_ssh(hosts):
        print(f"should they not start, {look_closer}", file=sys.stderr, flush=True)
    sys.stdout.flush()
    if not is_open_mpi:
        # MPICH's mpirun passes signals on and waits: a signal to this process reaches it, its exit code is ours.
        os.execvp(command[0], command)
    sys.exit(Launcher(is_open_mpi=True).run(command))


def fail(message: str) -> NoReturn:
    """Ends with a user's mistake."""
    print(f"error: {message}", file=sys.stderr)
    sys.exit(2)


def read_hosts(path: Path | None, num_ranks: int | None) -> list[Host]:
    """The hostfile's hosts; without one, this machine with as many slots as wanted."""
    if path is None:
        if num_ranks is None:
            raise ValueError(
                "give the number of ranks (-np 4) or a hostfile (--hostfile hostfiles/localhost)"
            )
        return [Host("localhost", max(num_ranks, 1), 1)]
    try:
        return hostfile.parse(path.read_text(), str(path))
    except (OSError, UnicodeDecodeError) as error:
        raise ValueError(f"cannot read the hostfile {path}: {error}") from error


def number_of_ranks(hosts: list[Host], wanted: int | None) -> int:
    """Wanted ranks, checked against the slots."""
    slots = sum(host.slots for host in hosts)
    if wanted is None:
        return slots
    if not 1 <= wanted <= slots:
        raise ValueError(
            f"-np {wanted}, but the hosts have {slots} slots; change -np or the slots in the hostfile"
        )
    return wanted


def mpirun_is_open_mpi() -> bool:
    """Whether the mpirun on PATH is Open MPI's; otherwise it is MPICH's."""
    try:
        version = subprocess.run(["mpirun", "--version"], capture_output=True, text=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise ValueError(
            f"mpirun does not run ({error}); activate the environment: source .venv/bin/activate"
        ) from error
    if launcher_is_open_mpi(version):
        return True
    if "HYDRA" in version or "MPICH" in version:
        return False
    raise ValueError(f"mpirun is neither MPICH's nor Open MPI's: {version.strip().splitlines()[:1]}")


def mpirun_command(is_open_mpi: bool, hosts: list[Host], num_ranks: int, program: list[str]) -> list[str]:
    """The command line for this MPI. No binding to cores: Horovod's and MPI's threads want some, too."""
    command = ["mpirun", "-np", str(num_ranks)]
    if is_open_mpi:
        command += ["--host", hostfile.host_list(hosts), "--bind-to", "none", "--map-by", "slot"]
        # Unlike MPICH's, this mpirun forwards nothing but its own variables.
        for name in sorted(os.environ):
            if not _NOT_FORWARDED.fullmatch(name):
                command += ["-x", name]
    else:
        command += ["-hosts", hostfile.host_list(hosts), "-bind-to", "none"]
    return command + program


def reached_by_ssh(hosts: list[Host]) -> list[Host]:
    """Not this machine; and none in a job of Slurm, where either mpirun takes srun, and ssh may be forbidden."""
    if "SLURM_JOB_ID" in os.environ:
        return []
    return [host for host in hosts if host.name not in own_names()]


def unreachable(hosts: list[Host]) -> dict[Host, str]:
    """Those of these hosts that cannot take part, in their order, and one line about each."""
    remote = reached_by_ssh(hosts)
    if not remote:
        return {}
    print(f"looking for {len(remote)} hosts by ssh", file=sys.stderr, flush=True)
    with ThreadPoolExecutor(32) as pool:
        found = zip(remote, pool.map(why_unreachable, remote), strict=True)
        return {host: problem for host, problem in found if problem is not None}


def ssh_command(host: Host, command: str) -> list[str]:
    """Runs a shell's command there, or fails without asking for a password."""
    return ["ssh", "-o", "BatchMode=yes", "-o", "ConnectTimeout=20", host.name, command]


@cache
def own_names() -> frozenset[str]:
    """By which this machine knows itself."""
    return frozenset(["localhost", "127.0.0.1", socket.gethostname(), socket.getfqdn()])


def why_unreachable(host: Host) -> str | None:
    """Which of name, port, key and checkout is missing; None: all there."""
    where = f"host {host.name} (line {host.line}):"
    try:
        # ssh's own configuration may give the host another name, port or a jump host.
        lines = subprocess.run(["ssh", "-G", host.name], capture_output=True, text=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        return f"{where} ssh does not run here ({error}); install an ssh client"
    config = dict(line.split(" ", 1) for line in lines.splitlines() if " " in line)
    name, port = config.get("hostname", host.name), int(config.get("port", "22"))
    if "proxyjump" not in config and "proxycommand" not in config:
        try:
            socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)
        except OSError as error:
            return (
                f"{where} the name {name} does not resolve ({error.strerror or error}); see DNS or /etc/hosts"
            )
        try:
            socket.create_connection((name, port), timeout=10).close()
        except OSError as error:
            return f"{where} port {port} does not answer ({error}); start sshd there or open the firewall"
    test = f"test -d {shlex.quote(str(Path.cwd()))} && test -x {shlex.quote(sys.executable)}"
    command = ssh_command(host, test)
    try:
        ssh = subprocess.run(
            command, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=_ANSWERS_WITHIN_SECONDS
        )
    except subprocess.TimeoutExpired:
        return (
            f"{where} ssh does not end in {_ANSWERS_WITHIN_SECONDS:g} s: see whether {Path.cwd()} hangs there"
        )
    if ssh.returncode == 255:
        reason = (ssh.stderr.strip().splitlines() or ["no reason given"])[-1]
        return f"{where} ssh does not let in without a password ({reason}); try: ssh-copy-id {host.name}"
    if ssh.returncode != 0:
        return (
            f"{where} lacks {Path.cwd()} or {sys.executable}; put the checkout at the same path on all hosts"
        )
    return None
