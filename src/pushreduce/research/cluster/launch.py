"""Reads the hosts of a job, checks that they can be reached, and builds and runs the mpirun command.

It supports MPICH and Open MPI, and forwards signals to the launcher so that the ranks can save a checkpoint.
"""

from __future__ import annotations

import errno
import getpass
import hashlib
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import cache
from pathlib import Path
from types import FrameType
from typing import IO

import psutil

from pushreduce.communication.mpi.startup.mpi_settings import launcher_is_open_mpi
from pushreduce.research.cluster import ALLOW_ROOT, hostfile
from pushreduce.research.cluster.horovod_build.toolchain import require_cache
from pushreduce.research.cluster.hostfile import Host
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.settings.ssh_config import SshConfig

_ANSWERS_WITHIN_SECONDS = 60.0
_MAX_HOST_LIST_LENGTH = 100_000
"""The length of the longest list of hosts that is passed as an argument.

Linux limits one argument of a program to 128 KiB.
"""
# These variables belong to this host or this shell, not to the job.
_NOT_FORWARDED = re.compile(
    r"(_|PWD|OLDPWD|SHLVL|HOME|HOSTNAME|HOST|USER|LOGNAME|MAIL|TERM|DISPLAY|LS_COLORS|TMPDIR|BASH_FUNC_.*"
    r"|SSH_.*|XDG_.*|DBUS_.*|SLURM_.*|PMI_.*|PMIX_.*|OMPI_.*|PRTE_.*|CUDA_VISIBLE_DEVICES)"
)


def read_hosts(path: Path | None, num_ranks: int | None) -> list[Host]:
    """Returns the hosts of a hostfile. If `path` is None, it returns this machine with `num_ranks` slots."""
    if path is None:
        if num_ranks is None:
            raise ValueError("give the number of ranks (-np 4) or a hostfile (--hostfile FILE)")
        return [Host("localhost", max(num_ranks, 1), 1)]
    return [_with_usable_user(host, path) for host in hostfile.parse(hostfile.read_text(path), str(path))]


def _with_usable_user(host: Host, path: Path) -> Host:
    """Refuses another user for a host that mpirun does not reach by ssh, where it would silently ignore that user."""
    if host.user is None or (reached_by_ssh([host]) and not _has_own_address(host)):
        return host
    if host.user != getpass.getuser():
        where = "in a Slurm job" if "SLURM_JOB_ID" in os.environ else f"on this machine ({host.name})"
        raise ValueError(
            f"{path}:{host.line}: mpirun starts ranks {where} without ssh, so they cannot run as {host.user}; "
            f"remove the user, or start the job as {host.user}"
        )
    return replace(host, user=None)


def _has_own_address(host: Host) -> bool:
    try:
        address = socket.gethostbyname(host.name)
    except OSError, UnicodeError:  # It may be an alias of ssh. If it is not, `why_unreachable` reports it.
        return False
    return any(
        candidate.address == address
        for addresses in psutil.net_if_addrs().values()
        for candidate in addresses
    )


def number_of_ranks(hosts: list[Host], wanted: int | None) -> int:
    """Returns the wanted number of ranks after checking it against the slots. The default is all slots."""
    slots = sum(host.slots for host in hosts)
    if wanted is None:
        return slots
    if not 1 <= wanted <= slots:
        raise ValueError(
            f"-np {wanted}, but the hosts have {slots} slots; change -np or the slots in the hostfile"
        )
    return wanted


def mpirun_is_open_mpi() -> bool:
    """Returns True if the mpirun on PATH is Open MPI's, and False if it is MPICH's. Otherwise it raises ValueError."""
    try:
        version = subprocess.run(["mpirun", "--version"], capture_output=True, text=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise ValueError(
            f"mpirun does not run ({error}): activate the Python environment, or put MPI on PATH"
        ) from error
    if launcher_is_open_mpi(version):
        return True
    if "HYDRA" in version or "MPICH" in version:
        return False
    raise ValueError(f"mpirun is neither MPICH's nor Open MPI's: {version.strip().splitlines()[:1]}")


def mpirun_command(is_open_mpi: bool, hosts: list[Host], num_ranks: int, program: list[str]) -> list[str]:
    """Returns the mpirun command. Ranks are not bound to cores, as the threads of Horovod and MPI need cores too."""
    command = ["mpirun", "-np", str(num_ranks), *_host_options(is_open_mpi, hosts)]
    if is_open_mpi:
        command += ["--bind-to", "none", "--map-by", "slot"]
        # Unlike MPICH's, this mpirun forwards nothing but its own variables.
        for name in sorted(os.environ):
            if not _NOT_FORWARDED.fullmatch(name):
                command += ["-x", name]
    else:
        command += ["-bind-to", "none"]
        if "CUDA_VISIBLE_DEVICES" in os.environ:
            # It numbers this host's GPUs. The ranks here inherit it even if it is not in the list.
            command += ["-genvlist", ",".join(sorted(os.environ.keys() - {"CUDA_VISIBLE_DEVICES"}))]
    return command + program


def _host_options(is_open_mpi: bool, hosts: list[Host]) -> list[str]:
    """Returns mpirun's options for the hosts. If a list on the command line cannot hold them, it writes a hostfile."""
    names = hostfile.host_list(hosts)
    has_users = any(host.user for host in hosts)
    if not has_users and len(names) <= _MAX_HOST_LIST_LENGTH:
        return ["--host" if is_open_mpi else "-hosts", names]
    # In a list, both kinds of mpirun take `user@host` for the name of the host. The file has to outlive this process,
    # which may be replaced by mpirun or only print the command.
    content = hostfile.for_mpirun(hosts, is_open_mpi=is_open_mpi).encode()
    path = require_cache() / f"hostfile-{hashlib.sha256(content).hexdigest()[:16]}"
    write_atomically(path, content)
    if not is_open_mpi:
        return ["-f", str(path)]
    # In a large job, Open MPI's daemons start further daemons, and they do not know the users.
    return ["--hostfile", str(path), *(["--mca", "plm_rsh_no_tree_spawn", "1"] if has_users else [])]


def reached_by_ssh(hosts: list[Host]) -> list[Host]:
    """Returns the hosts other than this machine. In a Slurm job it returns none.

    Under Slurm, both kinds of mpirun use srun, and ssh may be forbidden.
    """
    if "SLURM_JOB_ID" in os.environ:
        return []
    return [host for host in hosts if not is_this_machine(host)]


def unreachable(hosts: list[Host]) -> dict[Host, str]:
    """Returns the hosts that cannot take part, in order, each with a one-line reason."""
    remote = reached_by_ssh(hosts)
    if not remote:
        return {}
    print(f"checking {len(remote)} hosts with ssh", file=sys.stderr, flush=True)
    with ThreadPoolExecutor(32) as pool:
        found = zip(remote, pool.map(why_unreachable, remote), strict=True)
        return {host: problem for host, problem in found if problem is not None}


def ssh_command(host: Host, command: str) -> list[str]:
    """Returns a command that runs a shell command on `host`, and fails instead of asking for a password."""
    timeout = f"ConnectTimeout={_ssh_config(host).connect_seconds}"
    return ["ssh", "-o", "BatchMode=yes", "-o", timeout, host.login, command]


def _ssh_config(host: Host) -> SshConfig:
    """Returns ssh's settings for a host. A faulty file gives none, and ssh names the fault when it connects."""
    return SshConfig.parse(subprocess.run(["ssh", "-G", host.login], capture_output=True, text=True).stdout)


def is_this_machine(host: Host) -> bool:
    """Returns whether `host` has one of this machine's names."""
    return host.name.lower() in map(str.lower, own_names())


@cache
def own_names() -> frozenset[str]:
    """Returns the names by which this machine knows itself."""
    return frozenset(["localhost", "127.0.0.1", socket.gethostname(), socket.getfqdn()])


def _connect_to(name: str, port: int) -> None:
    """Opens and closes a TCP connection. Raises OSError if the port does not answer."""
    try:
        socket.create_connection((name, port), timeout=10).close()
    except OSError as error:
        if error.errno != errno.EHOSTUNREACH:
            raise
        # The first attempt may have joined an ARP lookup whose last request was sent while the host was still down.
        socket.create_connection((name, port), timeout=10).close()


def why_unreachable(host: Host) -> str | None:
    """Checks a host's name, ssh port, ssh key and files. Returns the first problem, or None if there is none."""
    where = f"host {host.name} (line {host.line}):"
    try:
        # ssh's own configuration may give the host another name, port or a jump host.
        config = _ssh_config(host)
    except OSError as error:
        return f"{where} ssh cannot be run on this machine ({error}); install an ssh client"
    name = config.values.get("hostname", host.name)
    port = int(config.values.get("port", "22"))
    if config.values and not config.has_proxy:
        try:
            socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)
        except OSError as error:
            return f"{where} the name {name} does not resolve ({error.strerror or error}); check DNS or /etc/hosts"
        try:
            _connect_to(name, port)
        except OSError as error:
            return f"{where} port {port} does not answer ({error}); start sshd there or open the firewall"
    test = f"test -d {shlex.quote(str(Path.cwd()))} && test -x {shlex.quote(sys.executable)}"
    command = ssh_command(host, test)
    seconds = max(_ANSWERS_WITHIN_SECONDS, 2 * config.connect_seconds)
    try:
        ssh = subprocess.run(
            command, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=seconds
        )
    except subprocess.TimeoutExpired:
        return (
            f"{where} ssh timed out after {seconds:g} s; "
            f"check whether the file system of {Path.cwd()} hangs there"
        )
    if ssh.returncode == 255:
        reason = (ssh.stderr.strip().splitlines() or ["no reason given"])[-1]
        return f"{where} ssh cannot log in without a password ({reason}); try: ssh-copy-id {host.login}"
    if ssh.returncode != 0:
        return (
            f"{where} {Path.cwd()} or {sys.executable} is missing there; "
            "put the checkout at the same path on all hosts"
        )
    return None


def environment_of_launcher() -> dict[str, str]:
    """Returns this process's environment, with the variables that allow Open MPI to run as root if needed."""
    return os.environ | (ALLOW_ROOT if os.getuid() == 0 else {})


def has_terminal() -> bool:
    """Returns whether one of this process's standard streams is a terminal, which a user may close."""
    return any(map(os.isatty, range(3)))


class Launcher:
    """Runs one job after another. Once it is created, signals to this process are forwarded to the running job.

    Open MPI's mpirun kills the ranks at once on SIGTERM and SIGINT. The first signal is therefore sent to it as
    SIGUSR1, which it only forwards, and a second signal ends the job. MPICH's mpirun forwards all signals but SIGHUP.
    """

    def __init__(self, *, is_open_mpi: bool) -> None:
        self.received: list[int] = []
        """The signals received so far. The first one asked the job to stop."""
        self._is_open_mpi = is_open_mpi
        self._process: subprocess.Popen[bytes] | None = None
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):
            if signal.getsignal(number) != signal.SIG_IGN:  # nohup, for example, ignores one.
                signal.signal(number, self._pass_on)

    def run(self, command: list[str]) -> int:
        """Runs `command` and returns its exit code, or 128 plus the number of the signal that ended it.

        If a signal has already been received, the command is not started.
        """
        if self.received:
            return 128 + self.received[0]
        # mpirun ends the job if it cannot write, which a closed terminal would cause before the ranks have saved.
        output = subprocess.PIPE if has_terminal() else None
        # Without a session of its own, the job would get Ctrl-C directly from the terminal.
        self._process = subprocess.Popen(
            command, env=environment_of_launcher(), start_new_session=True, stdout=output, stderr=output
        )
        pipes = enumerate((self._process.stdout, self._process.stderr), start=1)
        relays = [
            threading.Thread(target=self._relay, args=(pipe, to), daemon=True) for to, pipe in pipes if pipe
        ]
        for relay in relays:
            relay.start()
        if self.received:  # The signal came while the job was starting, so it has no state to save.
            self._process.terminate()
        code = self._process.wait()
        self._process = None
        for relay in relays:
            relay.join(_ANSWERS_WITHIN_SECONDS)  # A process that outlives the job may keep a pipe open.
        return code if code >= 0 else 128 - code

    def _relay(self, pipe: IO[bytes], to: int) -> None:
        """Copies the job's output to a file descriptor, and discards what cannot be written."""
        with pipe:
            while text := os.read(pipe.fileno(), 1 << 16):
                try:
                    while text:
                        text = text[os.write(to, text) :]
                except OSError as error:
                    if error.errno == errno.EPIPE and not self.received:  # A reader such as head has gone.
                        self._pass_on(signal.SIGHUP, None)

    def _pass_on(self, number: int, _frame: FrameType | None) -> None:
        self.received.append(number)
        if self._process is not None:
            # A closing terminal sends SIGHUP twice, from the shell and from the kernel.
            is_gentle = number == signal.SIGHUP or (len(self.received) == 1 and self._is_open_mpi)
            self._process.send_signal(signal.SIGUSR1 if is_gentle else number)
