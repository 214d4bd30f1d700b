"""Operations on a running cluster: describing it, running a command in it, and killing and reviving its hosts."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from types import FrameType

from pushreduce.research.cluster import ALLOW_ROOT
from pushreduce.research.cluster.emulated import links, namespaces, plan, secure_shell
from pushreduce.research.cluster.emulated.plan import Cluster, UserError

_FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def describe(cluster: Cluster) -> str:
    """Returns the cluster's hosts, the current state of its links and the paths of its hostfiles."""
    first, last = cluster.hosts[0], cluster.hosts[-1]
    way = "sshd" if cluster.ssh == "sshd" else "a stand-in (openssh-server is not used)"
    slots = "1 rank" if cluster.ranks_per_host == 1 else f"{cluster.ranks_per_host} ranks"
    present = links.present(cluster)
    lines = [
        f"cluster {cluster.name}: hosts {first} ({cluster.address(first)}) to {last} ({cluster.address(last)}), "
        f"{slots} each, links {cluster.rate} each way, ssh by {way}"
    ]
    if cluster.delay_by is not None:
        jitter = f", give or take up to {cluster.jitter_ms:g} ms" if cluster.jitter_ms else ""
        lines.append(f"  round trip between hosts: {cluster.delay_ms:g} ms{jitter}, by {cluster.delay_by}")
    built = cluster.rate if cluster.rate == "unlimited" else plan.rate_of(plan.bits_per_second(cluster.rate))
    if changed := [f"{host} {link.rate}" for host, link in present.items() if link.rate != built]:
        lines.append(f"  changed links: {', '.join(changed)}")
    if cut := [host for host, link in present.items() if link.is_cut]:
        lines.append(f"  cut off: {', '.join(cut)}")
    if lossy := [host for host, link in present.items() if link.is_lossy]:
        lines.append(f"  losing packets: {', '.join(lossy)}")
    if slow := [f"{cluster.hosts[number]} {factor:g} times" for number, factor in cluster.slow_hosts]:
        lines.append(f"  slower in emulated steps: {', '.join(slow)}")
    if cluster.private_disks is not None:
        lines.append(
            f"  private disks: {first} sees {cluster.disk(first)} at {cluster.private_disks}, and so on"
        )
    if cluster.has_fair_links:
        lines.append("  links are shared evenly, and buffers are small")
    if cluster.time_stretch != 1:
        delays = ", and round trips multiplied by it" if cluster.delay_by is not None else ""
        lines.append(
            f"  time is stretched by {cluster.time_stretch:g}: link rates are divided by that factor{delays}"
        )
    lines += [
        f"  horovodrun, Open MPI: {cluster.directory / 'hostfile'}",
        f"  MPICH:                {cluster.directory / 'machinefile'}",
    ]
    return "\n".join(lines)


def run(cluster: Cluster, host: str, command: list[str]) -> int:
    """Runs the command and returns its exit code, or 128 plus the number of the signal that ended it.

    Signals are forwarded to the command. However it ends, no process that carries this run's mark is left.
    """
    mark = f"{os.getpid()}.{time.time_ns()}"
    # This code always runs as root.
    environment = {**ALLOW_ROOT, **secure_shell.environment(cluster), plan.MARK: mark}
    inside = plan.enter_command(namespaces.holder_pid(cluster, host), command, os.getcwd())
    # On a terminal, the command stays in the foreground process group, so that it can read input and gets Ctrl-C.
    has_terminal = sys.stdin is not None and sys.stdin.isatty()
    namespaces_of_cluster = [cluster.namespace(host) for host in cluster.hosts]
    children: list[subprocess.Popen[bytes]] = []
    try:
        _pass_on_signals(children, has_terminal)
        child = subprocess.Popen(
            # If this process is killed, the command gets SIGTERM.
            ["setpriv", "--pdeathsig", "TERM", *inside],
            env=environment,
            start_new_session=not has_terminal,
        )
        children.append(child)
        code = child.wait()
    finally:
        namespaces.kill(lambda: _marked(namespaces.pids_in(namespaces_of_cluster), mark))
    return code if code >= 0 else 128 - code


def _pass_on_signals(children: list[subprocess.Popen[bytes]], has_terminal: bool) -> None:
    """Installs handlers that forward signals to the child. If there is no child yet, a signal ends this process."""

    def pass_on(number: int, _frame: FrameType | None) -> None:
        if not children:
            sys.exit(128 + number)
        if number != signal.SIGINT:
            children[0].send_signal(number)
        elif not has_terminal and children[0].poll() is None:
            # Signal the whole process group, as a terminal does. Shells rely on that.
            os.killpg(children[0].pid, number)

    for number in _FORWARDED:
        signal.signal(number, pass_on)


def _marked(pids: set[int], mark: str) -> set[int]:
    """Returns those of the processes that have the mark in their environment."""
    entry = f"{plan.MARK}={mark}".encode()
    found = set()
    for pid in pids:
        with suppress(OSError):  # The process may have exited.
            if entry in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                found.add(pid)
    return found


def kill_host(name: str, number: int, *, wipe_disk: bool) -> None:
    """Cuts off a host and kills its processes. The other hosts get no notice, because the link is cut first.

    Raises:
        UserError: if there is no such host, or if it has no private disk to wipe.
    """
    with namespaces.lock():
        cluster = namespaces.find(name)
        (host,) = links.chosen_hosts(cluster, [number])
        if wipe_disk and cluster.private_disks is None:
            raise UserError(
                f"--wipe-disk: the hosts of cluster {name} share one disk: build it with --private-disks"
            )
        holder = namespaces.holder_pid(cluster, host)
        namespaces.call(plan.cut_command(cluster, host))
        namespaces.kill(lambda: namespaces.pids_in([cluster.namespace(host)]) - {holder}, grace_seconds=0.0)
        namespaces.call(plan.enter_command(holder, ["find", "/dev/shm", "-mindepth", "1", "-delete"], "/"))
        if wipe_disk:  # The directory stays, because the host has mounted it.
            namespaces.call(["find", str(cluster.disk(host)), "-mindepth", "1", "-delete"])


def revive_host(name: str, number: int) -> None:
    """Reconnects a host that was killed. It has no effect on a host that is up."""
    with namespaces.lock():
        cluster = namespaces.find(name)
        (host,) = links.chosen_hosts(cluster, [number])
        if cluster.ssh == "sshd":
            secure_shell.start_daemons(cluster, [host])
        namespaces.call(plan.join_command(cluster, host))
