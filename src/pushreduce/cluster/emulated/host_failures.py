"""Kills hosts of a running cluster as a power failure would, and brings them back with or without their disks."""

from __future__ import annotations

import shutil
from pathlib import Path

from pushreduce.cluster.emulated import links, namespaces, plan, secure_shell
from pushreduce.cluster.emulated.plan import UserError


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
        if wipe_disk:
            _empty(cluster.disk(host))


def revive_host(name: str, number: int) -> None:
    """Reconnects a host that was killed. It has no effect on a host that is up."""
    with namespaces.lock():
        cluster = namespaces.find(name)
        (host,) = links.chosen_hosts(cluster, [number])
        if cluster.ssh == "sshd":
            secure_shell.start_daemons(cluster, [host])
        namespaces.call(plan.join_command(cluster, host))


def _empty(directory: Path) -> None:
    """Removes the contents of a directory. The directory itself must stay, because the host has mounted it."""
    for path in directory.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
