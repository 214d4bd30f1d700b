"""The commands that make links drop packets.

Many kernels lack netem, so a filter drops the packets. It sits on the receiving side, so the sender is not notified.
"""

from __future__ import annotations

from pushreduce.cluster.emulated import plan
from pushreduce.cluster.emulated.plan import Cluster


def commands(cluster: Cluster, host: str, percent: float, lossy: bool) -> list[list[str]]:
    """Returns the commands that make a host's link drop a percentage of its packets at random, in each direction.

    Segmentation offload is turned off, because otherwise up to 64 kB of TCP data would be dropped at once.

    Args:
        lossy: whether the link already drops packets.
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
    """Returns classic BPF for tc: the number of instructions, then each one's code, two jumps and constant."""
    random, accept, drop = 0xFFFFF000 + 56, 0xFFFFFFFF, 2  # SKF_AD_RANDOM, TC_ACT_UNSPEC, TC_ACT_SHOT
    last_dropped = min(round(share * 2**32), 2**32 - 1)
    return f"4,32 0 0 {random},37 0 1 {last_dropped},6 0 0 {accept},6 0 0 {drop}"
