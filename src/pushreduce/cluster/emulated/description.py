"""The description of an emulated cluster that `up` and `status` print."""

from __future__ import annotations

from pushreduce.cluster.emulated import links, plan
from pushreduce.cluster.emulated.plan import Cluster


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
