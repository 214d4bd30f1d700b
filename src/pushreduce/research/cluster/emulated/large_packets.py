"""Lets TCP pass more than 64 KiB at a time to a fast link ("BIG TCP"), so that shaping takes less CPU time.

The token bucket needs a timer interrupt per packet, which a real network card would not. In a virtual machine, those
interrupts took a fifth of each host's core at 1 Gbit/s, and half as much with large packets.

`ip` has this option only from version 6.3 on, so this file is also a script that asks the kernel itself:

    large_packets.py DEVICE BYTES
"""

from __future__ import annotations

import os
import socket
import struct
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pushreduce.research.cluster.emulated.plan import Cluster

_DEFAULT_BYTES = 64 * 1024
_LARGEST_BYTES = 500_000
_PAYLOAD_SHARE = 0.92
"""A packet that exceeds the bucket is cut up, and its size includes the headers of all its frames."""
_RTM_NEWLINK = 16
_REQUEST_WITH_ANSWER = 5
_IFLA_GSO_IPV4_MAX_SIZE = 63


def commands(cluster: Cluster, host: str, rate: str) -> list[list[str]]:
    """Returns the commands that fit the packets of a host's link to its rate. Kernels before 6.3 ignore them.

    Fair links and delay lines work packet by packet, and stretched links are slow, so those keep the default.
    """
    from pushreduce.research.cluster.emulated import plan  # The script runs without the package.

    if cluster.has_fair_links or cluster.delay_by is not None or cluster.time_stretch != 1:
        return []
    first, now = (
        0 if limit == "unlimited" else round(_PAYLOAD_SHARE * plan.burst_bytes(limit))
        for limit in (cluster.rate, rate)
    )
    if first <= _DEFAULT_BYTES:
        return []
    # A connection keeps the size with which it started, so a faster spell must not raise it.
    num_bytes = max(_DEFAULT_BYTES, min(first, now, _LARGEST_BYTES))
    return [
        ["ip", "netns", "exec", namespace, sys.executable, "-I", "-S", __file__, device, str(num_bytes)]
        for namespace, device in ((cluster.namespace(host), plan.INTERFACE), (cluster.switch, host))
    ]


def main() -> None:
    device = sys.argv[1]
    num_bytes = int(sys.argv[2])
    link = struct.pack("BxHiII", socket.AF_UNSPEC, 0, socket.if_nametoindex(device), 0, 0)
    body = link + struct.pack("HHI", 8, _IFLA_GSO_IPV4_MAX_SIZE, num_bytes)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.send(struct.pack("IHHII", 16 + len(body), _RTM_NEWLINK, _REQUEST_WITH_ANSWER, 1, 0) + body)
        (error,) = struct.unpack_from("i", kernel.recv(4096), 16)
    if error:
        sys.exit(f"{device} cannot send packets of {num_bytes} bytes: {os.strerror(-error)}")


if __name__ == "__main__":
    main()
