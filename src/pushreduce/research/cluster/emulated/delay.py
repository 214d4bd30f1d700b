"""The commands that delay packets, with netem or, on a kernel without it, with vde's wirefilter.

A delay line is spliced into the cable between each host and its port of the switch:

    eth0 === outer3 --> netem, or enter3 -> wirefilter -> leave3 --> inner3 === node3
                    <-----------------------------------------------

It holds what the host sends for half the round-trip time, and passes on what the host receives at once. A packet
therefore goes through only one line, which halves wirefilter's work. The ends of the cable are those of a cluster
without delay, so rates, loss and outages work in the same way. Neither kind of line reorders packets.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from pathlib import Path

from pushreduce.research.cluster.emulated import plan
from pushreduce.research.cluster.emulated.plan import Cluster, UserError

_MILLISECONDS = re.compile(r"(?P<number>[0-9]+(?:\.[0-9]+)?)(?:ms)?")
_MAX_ROUND_TRIP_MS = 1000.0
"""The limit for the stretched delay. An ssh login takes about 14 round trips, and `up` waits 20 s for it."""
_MAX_WIREFILTER_BITS_PER_SECOND = 250e6
"""The highest rate that wirefilter reliably kept up with, in both directions at once, on a virtual machine."""
_BITS_PER_CPU_SECOND = 400e6
"""The TCP traffic with which wirefilter and the kernel's work on its small packets filled one CPU of that machine."""
_MIN_WIREFILTER_MS = 2.0
"""wirefilter counts whole milliseconds in each direction."""
_NETEM_PACKETS = 10_000_000
"""The limit of netem's queue, which is meant never to be reached.

netem's limit includes the packets in flight. The links' own queues are the only place where packets are dropped.
"""
_TAP_PACKETS = 30_000
"""The packets that may wait for wirefilter to get a CPU."""
_KEEP_ORDER = """
file=/sys/class/net/$1/queues/rx-0/rps_cpus
[ ! -e "$file" ] || sed -n 's/^Cpus_allowed:.//p' /proc/self/status >"$file"
"""
"""Makes one CPU receive all packets of a connection. A queue sends from any CPU, and the CPUs overtake each other."""
REAL_TIME = ["chrt", "--fifo", "1"]
"""The prefix that lets a command run ahead of all ordinary processes. Otherwise busy hosts would lengthen the delay."""


def parse_milliseconds(option: str, text: str) -> float:
    """Converts `50` or `50ms` to 50.0.

    Raises:
        UserError: if the text is anything else.
    """
    match = _MILLISECONDS.fullmatch(text)
    if match is None:
        raise UserError(f"{option} {text!r}: give milliseconds, such as 50 or 12.5ms")
    return float(match["number"])


def check(cluster: Cluster) -> None:
    """Refuses a delay, jitter or rate that the cluster cannot have."""
    if cluster.jitter_ms > cluster.delay_ms:
        raise UserError(
            f"--jitter {cluster.jitter_ms:g} exceeds --delay {cluster.delay_ms:g}: give a longer --delay"
        )
    if (cluster.delay_ms + cluster.jitter_ms) * cluster.time_stretch > _MAX_ROUND_TRIP_MS:
        raise UserError(
            f"--delay {cluster.delay_ms:g}: with jitter and stretch, a round trip may take at most "
            f"{_MAX_ROUND_TRIP_MS:g} ms, so give less"
        )
    if cluster.delay_by == "wirefilter":
        for option, value in (("--delay", cluster.delay_ms), ("--jitter", cluster.jitter_ms)):
            if 0 < value * cluster.time_stretch < _MIN_WIREFILTER_MS:
                raise UserError(
                    f"{option} {value:g} is too short for wirefilter, and this kernel has no netem: "
                    f"give at least {_MIN_WIREFILTER_MS / cluster.time_stretch:g}, or a larger --stretch"
                )
    check_rate(cluster, cluster.rate)


def check_rate(cluster: Cluster, rate: str) -> None:
    """Refuses a rate that the cluster's delay lines would not keep up with."""
    highest = _MAX_WIREFILTER_BITS_PER_SECOND * cluster.time_stretch
    if cluster.delay_by == "wirefilter" and (rate == "unlimited" or plan.bits_per_second(rate) > highest):
        raise UserError(
            f"--rate {rate} is too fast for wirefilter, which delays packets on a kernel without netem: "
            f"give at most {plan.rate_of(highest)}, or build the cluster with a larger --stretch"
        )


def load_warning(cluster: Cluster, rates: Iterable[str], num_cpus: int) -> str | None:
    """Returns a warning if wirefilter would take more than half of the CPUs to fill links of these rates."""
    if cluster.delay_by != "wirefilter":
        return None
    needed = sum(map(plan.bits_per_second, rates)) / cluster.time_stretch / _BITS_PER_CPU_SECOND
    if needed <= num_cpus / 2:
        return None
    return (
        f"when all links are busy, wirefilter needs about {needed:.1f} of this machine's {num_cpus} CPUs, so links "
        "and hosts may be slower than requested: use fewer hosts, a lower --rate or a larger --stretch"
    )


def splice_commands(cluster: Cluster, host: str) -> list[list[str]]:
    """Returns the commands that join the two halves of a host's cable, after `plan.build_commands`."""
    outer, inner = plan.cable_ends(cluster, host)
    after_queues = [(cluster.switch, outer), (cluster.namespace(host), plan.INTERFACE)]
    if cluster.delay_by == "netem":
        after_queues.append((cluster.switch, host))
        delay, jitter = (round(1000 * ms) for ms in _one_way_ms(cluster))
        # With a rate, however high, netem keeps packets in order in spite of jitter.
        netem = f"netem limit {_NETEM_PACKETS} delay {delay}us {jitter}us rate 1000gbit"
        lines = [f"tc qdisc add dev {inner} root {netem}"]
        devices = [outer, inner]
        redirections = [(outer, inner), (inner, outer)]
    else:
        enter, leave = taps(cluster, host)
        lines = [f"ip tuntap add {tap} mode tap" for tap in (enter, leave)]
        devices = [outer, inner, enter, leave]
        lines.append(f"ip link set {enter} txqueuelen {_TAP_PACKETS}")
        redirections = [(outer, enter), (leave, inner), (inner, outer)]
    # Without an IPv6 address, a device sends nothing of its own.
    lines += [f"ip link set {device} addrgenmode none up" for device in devices]
    for source, target in redirections:
        lines += [
            f"tc qdisc add dev {source} ingress",
            f"tc filter add dev {source} ingress u32 match u32 0 0 action mirred egress redirect dev {target}",
        ]
    commands = [[program, "-n", cluster.switch, *words] for program, *words in map(str.split, lines)]
    for namespace, device in after_queues:
        commands.append(["ip", "netns", "exec", namespace, "sh", "-ec", _KEEP_ORDER, "sh", device])
    return commands


def taps(cluster: Cluster, host: str) -> tuple[str, str]:
    """Returns the devices at which a host's packets enter and leave wirefilter."""
    number = cluster.hosts.index(host)
    return f"enter{number}", f"leave{number}"


def plug_file(cluster: Cluster, host: str) -> tuple[Path, str]:
    """Returns the path and content of the file that names wirefilter's first tap.

    wirefilter splits its two plugs at the first colon, so the first cannot be written as tap://NAME.
    """
    return cluster.directory / f"plug-{host}", f"tap://{taps(cluster, host)[0]}\n"


def wirefilter_command(cluster: Cluster, host: str) -> list[str]:
    """Returns the command that starts a host's wirefilter. It runs in the cluster's switch, so `down` stops it."""
    delay, jitter = _one_way_ms(cluster)
    # wirefilter draws each packet's delay from an interval and rounds it down. If the interval's width is a whole
    # number other than 0, that takes exactly 0.5 from the mean. So 12.5 ms become 12 or 13, equally often.
    width = max(round(2 * jitter), math.ceil(delay % 1))
    plugs = f"{plug_file(cluster, host)[0]}:tap://{taps(cluster, host)[1]}"
    options = ["--daemon", "--vde-plug", plugs, "--delay", f"{delay + 0.5:g}+{width / 2:g}"]
    return ["ip", "netns", "exec", cluster.switch, "wirefilter", *options]


def _one_way_ms(cluster: Cluster) -> tuple[float, float]:
    """Returns the delay and the jitter of one line, in real time."""
    return cluster.delay_ms * cluster.time_stretch / 2, cluster.jitter_ms * cluster.time_stretch / 2
