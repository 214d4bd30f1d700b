"""The commands that make links as the simulated cluster has them: shared evenly, and with next to no backlog.

A plain link has one queue, and a socket takes 4 MB. So a small model that stands in for a large one lies there whole,
before TCP's acknowledgements and MPI's answers. What that costs: experiments/simulated_cluster.

Not by fq_codel, which many kernels lack, but by classes of htb that limit nothing, and so only take turns.
"""

from __future__ import annotations

from pushreduce.cluster.emulated import plan
from pushreduce.cluster.emulated.plan import Cluster

_NUM_QUEUES = 16
"""Of a link, by the other host's address: of more hosts some share one. A power of two."""
_ACKNOWLEDGEMENT_BYTES = 52
"""The headers of IP and TCP, with time stamps."""
_LENGTH, _END_OF_SOURCE, _END_OF_DESTINATION = 2, 15, 19
"""Places in IP's header, in bytes."""
_SOCKET_SECONDS = 0.0034
"""Of the link's rate, what a socket takes: as Linux's 4 MiB at 10 Gbit/s."""
_MIN_SOCKET_BYTES = 16384


def commands(cluster: Cluster) -> list[list[str]]:
    """To follow `plan.build_commands`. Queues outlast a change of rate, and sockets stay as large as they were."""
    socket_bytes = max(_MIN_SOCKET_BYTES, round(plan.bits_per_second(cluster.rate) / 8 * _SOCKET_SECONDS))
    limit_sockets = f"echo 4096 {_MIN_SOCKET_BYTES} {socket_bytes} > /proc/sys/net/ipv4/tcp_wmem"
    found = []
    for host in cluster.hosts:
        namespace = cluster.namespace(host)
        # Linux's usual congestion control, whatever this machine's is: BBR is slow to take a share that comes free.
        route = f"route change {cluster.subnet} dev {plan.INTERFACE} congctl cubic"
        found += [
            ["ip", "-n", namespace, *route.split()],
            ["ip", "netns", "exec", namespace, "sh", "-c", limit_sockets],
            *_queues(namespace, plan.INTERFACE, _END_OF_DESTINATION),
            *_queues(cluster.switch, host, _END_OF_SOURCE),
        ]
    return found


def _queues(namespace: str, device: str, place_of_other_host: int) -> list[list[str]]:
    """Under the shaper of what `device` sends. What is in no class, 2:0, goes first."""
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
