"""The commands for two optional properties of links: even sharing and packet loss."""

from __future__ import annotations

from pushreduce.research.cluster.emulated import plan
from pushreduce.research.cluster.emulated.plan import Cluster

_NUM_QUEUES = 16
"""The number of queues per link, a power of two.

The peer's address selects the queue. If there are more hosts than queues, the traffic of several peers shares a queue.
"""
_ACKNOWLEDGEMENT_BYTES = 52
"""The size of the IP and TCP headers, with time stamps."""
# Byte offsets in the IP header.
_LENGTH = 2
_END_OF_SOURCE = 15
_END_OF_DESTINATION = 19
_SOCKET_SECONDS = 0.0034
"""The size of a socket's buffer as time at the link's rate. It corresponds to Linux's 4 MiB at 10 Gbit/s."""
_MIN_SOCKET_BYTES = 16384


def fair_link_commands(cluster: Cluster) -> list[list[str]]:
    """Returns the commands that make links like simulated ones: shared evenly, and with almost no backlog.

    Run them after `plan.build_commands`. A later change of rate keeps queues and socket sizes.

    A plain link has one queue, and a socket buffers 4 MB. A small model that stands in for a large one therefore fits
    into the queue whole, ahead of TCP's acknowledgements and MPI's replies.

    Many kernels lack fq_codel, so the queues are htb classes that limit nothing and only take turns.
    """
    # A socket also keeps what is in flight, and a program may refill it only once a third of it is free.
    seconds = _SOCKET_SECONDS + 2 * (cluster.delay_ms + cluster.jitter_ms) / 1000
    socket_bytes = max(_MIN_SOCKET_BYTES, round(plan.bits_per_second(cluster.rate) / 8 * seconds))
    limit_sockets = f"echo 4096 {_MIN_SOCKET_BYTES} {socket_bytes} > /proc/sys/net/ipv4/tcp_wmem"
    found = []
    for host in cluster.hosts:
        namespace = cluster.namespace(host)
        # Use Linux's usual congestion control whatever this machine has, as BBR is slow to take up freed bandwidth.
        route = f"route change {cluster.subnet} dev {plan.INTERFACE} congctl cubic"
        found += [
            ["ip", "-n", namespace, *route.split()],
            ["ip", "netns", "exec", namespace, "sh", "-c", limit_sockets],
            *_queues(namespace, plan.INTERFACE, _END_OF_DESTINATION),
            *_queues(cluster.switch, host, _END_OF_SOURCE),
        ]
    return found


def _queues(namespace: str, device: str, place_of_other_host: int) -> list[list[str]]:
    """Returns the commands that add queues below the shaper of `device`. Unclassified packets (2:0) are sent first."""
    match = f"filter add dev {device} parent 2: protocol ip prio 1 u32 match"
    lines = [
        f"qdisc add dev {device} parent 1: handle 2: htb",
        f"{match} u16 {_ACKNOWLEDGEMENT_BYTES} 0xffff at {_LENGTH} flowid 2:0",
    ]
    for number in range(_NUM_QUEUES):
        name = f"2:{number + 1:x}"
        lines += [
            f"class add dev {device} parent 2: classid {name} htb rate 100gbit burst 10m cburst 10m quantum 1514",
            f"{match} u8 {number} {_NUM_QUEUES - 1:#x} at {place_of_other_host} flowid {name}",
        ]
    return [["tc", "-n", namespace, *line.split()] for line in lines]


def packet_loss_commands(cluster: Cluster, host: str, percent: float, lossy: bool) -> list[list[str]]:
    """Returns the commands that make a host's link drop a percentage of its packets at random, in each direction.

    Segmentation offload is turned off, because otherwise up to 64 kB of TCP data would be dropped at once.

    Many kernels lack netem, so a filter drops the packets. It sits on the receiving side, so the sender is not
    notified.

    Args:
        lossy: whether the link already drops packets.
    """
    found = []
    for namespace, device in ((cluster.namespace(host), plan.INTERFACE), (cluster.switch, host)):
        tc = ["tc", "-n", namespace]
        at_device = ["dev", device]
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
    random = 0xFFFFF000 + 56  # SKF_AD_RANDOM
    accept = 0xFFFFFFFF  # TC_ACT_UNSPEC
    drop = 2  # TC_ACT_SHOT
    last_dropped = min(round(share * 2**32), 2**32 - 1)
    return f"4,32 0 0 {random},37 0 1 {last_dropped},6 0 0 {accept},6 0 0 {drop}"
