"""Builds and removes emulated clusters, and finds the remains of those whose builder was killed.

A cluster has a directory, network namespaces, and one process per host that holds the host's other namespaces. All
their names derive from the cluster's name, so they can be found even if the builder died before recording them.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from pushreduce.research.cluster.emulated import delay, large_packets, link_commands, plan
from pushreduce.research.cluster.emulated.plan import Cluster, UserError

GRACE_SECONDS = 3.0
"""The time between SIGTERM and SIGKILL for processes that still run in the hosts."""
_DEATH_SECONDS = 10.0
_NETWORK_NAMESPACES = Path("/run/netns")


class SystemRefusalError(RuntimeError):
    """The kernel or a system tool refused a request. The message is one line."""


@contextmanager
def lock() -> Iterator[None]:
    """Allows only one `up` or `down` at a time on this machine. The lock is released even if the process is killed."""
    descriptor = os.open(plan.ROOT_DIRECTORY.parent, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def build(cluster: Cluster, start_ssh: Callable[[Cluster], None]) -> None:
    """Builds the cluster. After a failure or a signal, it removes the parts that it has built.

    Args:
        start_ssh: makes `ssh HOST` work inside the hosts. It is called once they exist.
    """
    try:
        cluster.programs.mkdir(parents=True)
        for name, text in (
            ("cluster.json", cluster.to_json()),
            ("hosts", plan.hosts_file(cluster)),
            ("hostfile", plan.hostfile(cluster)),
            ("machinefile", plan.machinefile(cluster)),
        ):
            (cluster.directory / name).write_text(text)
        _write_attributes(cluster)
        _make_disks(cluster)
        for command in plan.build_commands(cluster):
            with _signals_deferred():
                call(command)
        for host in cluster.hosts:
            for command in large_packets.commands(cluster, host, cluster.rate):
                call(command)
        if cluster.has_fair_links:
            for command in link_commands.fair_link_commands(cluster):
                call(command)
        if cluster.delay_by is not None:
            _start_delay_lines(cluster)
        _start_holders(cluster)
        start_ssh(cluster)
        (cluster.directory / "ready").touch()
    except BaseException:
        remove(cluster.name)
        raise


@contextmanager
def _signals_deferred() -> Iterator[None]:
    """Holds back stop signals. A command that one of them interrupts may create a namespace after the clean-up."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _write_attributes(cluster: Cluster) -> None:
    plan.HOST_FILE.touch()  # Each host mounts its own file over this one.
    for host in cluster.hosts:
        cluster.host_file(host).parent.mkdir(exist_ok=True)
        cluster.host_file(host).write_text(plan.attributes(cluster, host))


def _make_disks(cluster: Cluster) -> None:
    """Creates the hosts' private disks, if they have any. The disks of an earlier cluster keep their files."""
    if cluster.private_disks is None:
        return
    parent = Path(cluster.private_disks)
    try:
        parent.mkdir(parents=True, exist_ok=True)
        if hidden := [path.name for path in parent.iterdir() if not re.fullmatch("node[0-9]+", path.name)]:
            raise UserError(
                f"--private-disks {parent} contains {min(hidden)}, which the hosts would not see: "
                "choose a new or empty directory"
            )
        for host in cluster.hosts:
            cluster.disk(host).mkdir(exist_ok=True)
    except OSError as error:
        raise UserError(f"--private-disks {parent}: {error.strerror}: choose another directory") from error


def choose_delay() -> str:
    """Returns `netem` if the kernel has it, and otherwise `wirefilter`.

    Raises:
        UserError: if there is neither.
    """
    with suppress(SystemRefusalError):
        call(["unshare", "--net", "tc", "qdisc", "add", "dev", "lo", "root", "netem"])
        return "netem"
    if shutil.which("wirefilter") is None:
        raise UserError(
            "--delay needs netem, which this kernel lacks, or wirefilter: install the package vde-wirefilter "
            "(vde2 on older systems), or the kernel module sch_netem"
        )
    return "wirefilter"


def permits_real_time() -> bool:
    """Returns whether a process can get a real-time priority. Many containers refuse that."""
    with suppress(SystemRefusalError, FileNotFoundError):
        call([*delay.REAL_TIME, "true"])
        return True
    return False


def _start_delay_lines(cluster: Cluster) -> None:
    priority = delay.REAL_TIME if permits_real_time() else []
    for host in cluster.hosts:
        for command in delay.splice_commands(cluster, host):
            call(command)
        if cluster.delay_by == "wirefilter":
            path, text = delay.plug_file(cluster, host)
            path.write_text(text)
            call([*priority, *delay.wirefilter_command(cluster, host)])


def check_delay_lines(cluster: Cluster) -> None:
    """Refuses a cluster in which a wirefilter has exited, because its host can no longer send."""
    if cluster.delay_by != "wirefilter":
        return
    devices = json.loads(call(["ip", "-j", "-n", cluster.switch, "link", "show"]))
    connected = {device["ifname"] for device in devices if "LOWER_UP" in device["flags"]}
    for host in cluster.hosts:
        if not connected.issuperset(delay.taps(cluster, host)):
            raise UserError(
                f"the wirefilter of {host} has exited: run `down` and `up` with --name {cluster.name}"
            )


def _start_holders(cluster: Cluster) -> None:
    holders = {}
    (cluster.directory / "holders").mkdir()
    for host in cluster.hosts:
        holders[host] = subprocess.Popen(
            plan.holder_command(cluster, host),
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        (cluster.directory / "holders" / host).write_text(str(holders[host].pid))
    for host, holder in holders.items():
        assert holder.stdout is not None
        with holder.stdout:
            said = holder.stdout.readline().decode().strip()
        if said != "ready":
            raise SystemRefusalError(f"{host} cannot have its own hostname, /dev/shm and /etc/hosts: {said}")


def holder_pid(cluster: Cluster, host: str) -> int:
    """Returns the id of the process that holds a host's namespaces.

    Raises:
        UserError: if that process has exited.
    """
    try:
        pid = int((cluster.directory / "holders" / host).read_text())
        same = os.path.samefile(f"/proc/{pid}/ns/net", _NETWORK_NAMESPACES / cluster.namespace(host))
    except OSError, ValueError:
        same = False
    if not same:
        raise UserError(
            f"{host} of cluster {cluster.name} is broken: run `down` and `up` with --name {cluster.name}"
        )
    return pid


def find(name: str) -> Cluster:
    """Returns the running cluster of that name.

    Raises:
        UserError: if there is none, or it was never completed.
    """
    plan.check_name(name)
    directory = plan.ROOT_DIRECTORY / name
    if not (directory / "ready").exists():
        raise UserError(f"no cluster {name} is up: start one with `pushreduce emulate up --name {name}`")
    return Cluster.from_json((directory / "cluster.json").read_text())


def is_whole(name: str) -> bool:
    """Returns whether the cluster was completed and all its hosts and delay lines still exist."""
    try:
        cluster = find(name)
        for host in cluster.hosts:
            holder_pid(cluster, host)
        check_delay_lines(cluster)
    except UserError, SystemRefusalError:
        return False
    return True


def known_names() -> list[str]:
    """Returns the names of all clusters of which anything exists, complete or not."""
    names = set()
    if plan.ROOT_DIRECTORY.is_dir():
        names = {path.name for path in plan.ROOT_DIRECTORY.iterdir() if path.is_dir()}
    for namespace in _network_namespaces():
        match = re.fullmatch(plan.namespace_prefix("(.+)") + r"(?:node[0-9]+|switch)", namespace)
        if match is not None:
            names.add(match[1])
    return sorted(names)


def free_network() -> int:
    """Returns the number of a network that no cluster uses."""
    taken = set()
    for name in known_names():
        # A cluster whose builder was killed may lack this file.
        with suppress(OSError, ValueError, TypeError):
            text = (plan.ROOT_DIRECTORY / name / "cluster.json").read_text()
            taken.add(Cluster.from_json(text).network)
    free = [network for network in range(plan.NUM_NETWORKS) if network not in taken]
    if not free:
        raise UserError(f"{plan.NUM_NETWORKS} clusters are up: take one down first")
    return free[0]


def remove(name: str) -> bool:
    """Stops every process in the hosts and removes the cluster. Returns whether there was anything to remove."""
    namespaces = plan.own_namespaces(name, _network_namespaces())
    directory = plan.ROOT_DIRECTORY / name
    existed = bool(namespaces) or directory.exists()
    kill(lambda: pids_in(namespaces))
    for namespace in namespaces:
        call(["ip", "netns", "delete", namespace])
    if directory.exists():
        shutil.rmtree(directory)
    _remove_root_directory()
    return existed


def make_sshd_directory() -> None:
    """Creates /run/sshd, which sshd requires and which is missing on a machine whose own sshd has never run."""
    with suppress(FileExistsError):
        os.mkdir("/run/sshd", 0o755)
        (plan.ROOT_DIRECTORY / "made_run_sshd").touch()


def _remove_root_directory() -> None:
    """Removes the files that all clusters share, once the last cluster is gone."""
    if not plan.ROOT_DIRECTORY.is_dir() or any(path.is_dir() for path in plan.ROOT_DIRECTORY.iterdir()):
        return
    marker = plan.ROOT_DIRECTORY / "made_run_sshd"
    if marker.exists():
        with suppress(OSError):  # Another sshd may be using it.
            os.rmdir("/run/sshd")
        marker.unlink()
    plan.HOST_FILE.unlink(missing_ok=True)
    plan.ROOT_DIRECTORY.rmdir()


def pids_in(namespaces: Iterable[str]) -> set[int]:
    """Returns the processes in these network namespaces. A deleted namespace has none."""
    existing = set(namespaces) & set(_network_namespaces())
    return {int(pid) for namespace in existing for pid in call(["ip", "netns", "pids", namespace]).split()}


def kill(find_pids: Callable[[], set[int]], grace_seconds: float = GRACE_SECONDS) -> None:
    """Stops all processes that `find_pids` finds, including new ones, with SIGTERM and then SIGKILL.

    Raises:
        SystemRefusalError: if some processes survive even SIGKILL.
    """
    start = time.monotonic()
    asked = set()
    while pids := find_pids():
        passed = time.monotonic() - start
        if passed > grace_seconds + _DEATH_SECONDS:
            raise SystemRefusalError(f"processes {sorted(pids)} do not exit: check what they are waiting for")
        for pid in pids:
            with suppress(ProcessLookupError):
                if passed >= grace_seconds:
                    os.kill(pid, signal.SIGKILL)
                elif pid not in asked:
                    os.kill(pid, signal.SIGTERM)
                    asked.add(pid)
        time.sleep(0.02)


def _network_namespaces() -> list[str]:
    return sorted(os.listdir(_NETWORK_NAMESPACES)) if _NETWORK_NAMESPACES.is_dir() else []


def call(command: list[str]) -> str:
    """Runs a system command and returns its standard output.

    Raises:
        SystemRefusalError: if the command fails. The message has its reason.
    """
    done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    if done.returncode != 0:
        reason = (done.stderr.strip().splitlines() or [f"exit code {done.returncode}"])[-1]
        raise SystemRefusalError(f"`{' '.join(command)}` failed: {reason}")
    return done.stdout
