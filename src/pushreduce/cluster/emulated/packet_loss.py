"""The commands that have links lose packets.

Not by netem, which many kernels lack, but by a filter where packets arrive, so that no sender is told.
"""

from __future__ import annotations

from pushreduce.cluster.emulated import plan
from pushreduce.cluster.emulated.plan import Cluster


def commands(cluster: Cluster, host: str, percent: float, lossy: bool) -> list[list[str]]:
    """Has a host's link lose so many of its packets, drawn at random, each way.

    What is sent is cut into packets first: else up to 64 kB of TCP's would be lost together.

    Args:
        lossy: whether it loses some now.
    """
    found = []
    for namespace, device in ((cluster.namespace(host), plan.INTERFACE), (cluster.switch, host)):
        tc, at_device = ["tc", "-n", namespace], ["dev", device]
        segments = "1" if percent else "65535"
        found.append(["ip", "-n", namespace, "link", "set", device, "gso_max_segs", segments])
        if lossy:
            found.append([*tc, "qdisc", "del", *at_device, "clsact"])
        if percent:
            found.append([*tc, "qdisc", "add", *at_device, "clsact"])
            program = ["bpf", "direct-action", "bytecode", _dropping(percent / 100)]
            found.append([*tc, "filter", "add", *at_device, "ingress", *program])
    return found


def _dropping(share: float) -> str:
    """Classic BPF as tc reads it: the number of instructions, then of each its code, two jumps and a constant."""
    random, go_on, drop = 0xFFFFF000 + 56, 0xFFFFFFFF, 2  # SKF_AD_RANDOM, TC_ACT_UNSPEC, TC_ACT_SHOT
    last_dropped = min(round(share * 2**32), 2**32 - 1)
    return f"4,32 0 0 {random},37 0 1 {last_dropped},6 0 0 {go_on},6 0 0 {drop}"
