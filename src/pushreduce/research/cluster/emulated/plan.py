"""The plan of an emulated cluster: its names, addresses and files, and the commands that build it.

This module only computes. `namespaces.py` runs the commands and writes the files.

A cluster has one network namespace per host, and one for the switch, which holds the bridge and its ports. No link or
address is in the machine's own namespace, so the machine's firewall cannot drop the cluster's packets.
"""

from __future__ import annotations

import ipaddress
import json
import math
import re
import shlex
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

ROOT_DIRECTORY = Path("/run/pushreduce-cluster")
"""The parent of the directories of all clusters on this machine."""
HOST_FILE = Path("/run/pushreduce-host.json")
"""Inside a host, this file holds the host's speed for programs that emulate it. Outside, it is empty."""
DEFAULT_NAME = "default"
INTERFACE = "eth0"
"""The interface of every host. horovodrun needs the same name on all hosts."""
BRIDGE = "bridge"
MAX_HOSTS = 250
MAX_RANKS_PER_HOST = 64
MAX_SLOWNESS = 1000.0
MAX_STRETCH = 1000.0
NUM_NETWORKS = 256
MARK = "PUSHREDUCE_CLUSTER_RUN"
"""The environment variable that identifies the processes of one `run` on all hosts."""

_NAME = re.compile(r"[a-z0-9][a-z0-9_]{0,30}")
_RATE = re.compile(r"(?P<number>[0-9]+(?:\.[0-9]+)?)(?P<unit>kbit|mbit|gbit)")
_UNITS = {"kbit": 1e3, "mbit": 1e6, "gbit": 1e9}
_MIN_BURST_BYTES = 64 * 1024
_BURST_SECONDS = 0.002
"""The size of the token bucket as time at the link's rate. Below a kernel tick, the rate could never be reached."""
_QUEUE_SECONDS = 0.1
"""Packets that would wait longer are dropped, as by a switch. TCP then slows down."""


class UserError(ValueError):
    """A user's mistake. The message is one line with the cause and the remedy."""


@dataclass(frozen=True)
class Cluster:
    """The properties that are fixed when a cluster is built."""

    name: str
    num_hosts: int
    rate: str
    """The rate of every link in each direction, in tc's notation (100mbit), or `unlimited` for no shaping."""
    network: int
    """The N of its addresses 10.78.N.x, which is unique to the cluster."""
    ssh: str
    """`sshd` for a real daemon in every host, or `stand-in` for a program that enters the other host's namespaces."""
    ranks_per_host: int = 1
    """The slots of every host in the hostfiles."""
    slow_hosts: tuple[tuple[int, float], ...] = ()
    """The numbers of the hosts that compute more slowly than the others, in ascending order, each with its factor."""
    time_stretch: float = 1.0
    """The factor by which links and emulated computation are slowed down."""
    has_fair_links: bool = False
    """Whether links are shared evenly and have almost no backlog. See `link_commands.fair_link_commands`."""
    private_disks: str | None = None
    """The absolute path at which each host sees a directory of its own, or None if the hosts share all files."""
    delay_ms: float = 0.0
    """The round-trip time between any two hosts, as it would be if time were not stretched."""
    jitter_ms: float = 0.0
    """The most by which a round trip is shorter or longer than `delay_ms`."""
    delay_by: str | None = None
    """`netem` or `wirefilter`, or None if there is no delay. See `delay.py`."""

    def __post_init__(self) -> None:
        check_name(self.name)
        if not 1 <= self.num_hosts <= MAX_HOSTS:
            raise UserError(f"--hosts {self.num_hosts}: give a number from 1 to {MAX_HOSTS}")
        if not 1 <= self.ranks_per_host <= MAX_RANKS_PER_HOST:
            raise UserError(
                f"--ranks-per-host {self.ranks_per_host}: give a number from 1 to {MAX_RANKS_PER_HOST}"
            )
        if not 1 <= self.time_stretch <= MAX_STRETCH:
            raise UserError(f"--stretch {self.time_stretch:g}: give a number from 1 to {MAX_STRETCH:g}")
        self.check_rate(self.rate)
        for number, _ in self.slow_hosts:
            if number >= self.num_hosts:
                raise UserError(f"--slow-host {number}: the hosts are 0 to {self.num_hosts - 1}")
        assert 0 <= self.network < NUM_NETWORKS
        assert self.ssh in ("sshd", "stand-in")

    def check_rate(self, rate: str) -> None:
        """Refuses a malformed rate, or one that this cluster's links cannot have."""
        if rate != "unlimited":
            bits_per_second(rate)
        elif self.has_fair_links:
            raise UserError("--rate unlimited has nothing to share: give a rate, or leave --fair-links out")
        elif self.time_stretch != 1:
            raise UserError("--rate unlimited cannot be stretched: give a rate, or leave --stretch out")

    @property
    def directory(self) -> Path:
        """The directory that holds all the cluster's files."""
        return ROOT_DIRECTORY / self.name

    @property
    def programs(self) -> Path:
        """The directory that comes first on PATH inside the hosts."""
        return self.directory / "bin"

    @property
    def hosts(self) -> list[str]:
        """The names of the hosts. They also name the switch's ports, so they have at most 15 characters."""
        return [f"node{index}" for index in range(self.num_hosts)]

    @property
    def subnet(self) -> ipaddress.IPv4Network:
        """The subnet of all hosts."""
        return ipaddress.IPv4Network(f"10.78.{self.network}.0/24")

    def address(self, host: str) -> str:
        """Returns the IPv4 address of a host."""
        return str(self.subnet[1 + self.hosts.index(host)])

    def namespace(self, host: str) -> str:
        """Returns the name of a host's network namespace."""
        return f"{namespace_prefix(self.name)}{host}"

    def slowness(self, host: str) -> float:
        """Returns the factor by which a host computes more slowly than the others, without the stretch."""
        return dict(self.slow_hosts).get(self.hosts.index(host), 1.0)

    def host_file(self, host: str) -> Path:
        """Returns the file that a host sees as HOST_FILE."""
        return self.directory / "attributes" / host

    def disk(self, host: str) -> Path:
        """Returns the path of a host's private disk, as it is seen from outside the hosts."""
        assert self.private_disks is not None
        return Path(self.private_disks) / host

    @property
    def switch(self) -> str:
        """The name of the network namespace that holds the bridge."""
        return f"{namespace_prefix(self.name)}switch"

    def to_json(self) -> str:
        """Returns the cluster as JSON."""
        return json.dumps(asdict(self), indent=2) + "\n"

    @staticmethod
    def from_json(text: str) -> Cluster:
        """Returns the cluster that `to_json` has written."""
        fields = json.loads(text)
        slow_hosts = tuple((number, factor) for number, factor in fields.pop("slow_hosts", ()))
        return Cluster(**fields, slow_hosts=slow_hosts)


def check_name(name: str) -> None:
    """Refuses an invalid cluster name."""
    if not _NAME.fullmatch(name):
        raise UserError(
            f"--name {name!r}: use up to 31 lower-case letters, digits and underscores, with no underscore first"
        )


def namespace_prefix(name: str) -> str:
    """Returns the prefix of the names of a cluster's network namespaces."""
    return f"pushreduce-{name}-"


def own_namespaces(name: str, existing: list[str]) -> list[str]:
    """Returns those of the `existing` network namespaces that belong to the cluster, whatever its size was."""
    own = re.compile(re.escape(namespace_prefix(name)) + r"(?:node[0-9]+|switch)")
    return [namespace for namespace in existing if own.fullmatch(namespace)]


def bits_per_second(rate: str) -> float:
    """Converts a rate such as `100mbit` to bits per second.

    Raises:
        UserError: if the rate is malformed or zero.
    """
    match = _RATE.fullmatch(rate)
    if match is None or float(match["number"]) == 0:
        raise UserError(f"--rate {rate}: write 100mbit, 2.5gbit, 500kbit or unlimited")
    return float(match["number"]) * _UNITS[match["unit"]]


def rate_of(bits: float) -> str:
    """Formats a rate in the largest fitting unit. It is rounded to three digits, because the kernel rounds too."""
    bits = float(f"{bits:.3g}")
    unit = next((unit for unit in ("gbit", "mbit") if bits >= _UNITS[unit]), "kbit")
    return f"{bits / _UNITS[unit]:g}{unit}"


def parse_slow_hosts(words: Sequence[str]) -> tuple[tuple[int, float], ...]:
    """Converts `["3:2.0"]` to `((3, 2.0),)`.

    Raises:
        UserError: if a word is malformed, a factor is out of range, or a host is named twice.
    """
    factors: dict[int, float] = {}
    for word in words:
        number, _, factor = word.partition(":")
        try:
            host = int(number)
            slowness = float(factor)
        except ValueError:
            host = -1
            slowness = math.nan
        if host < 0 or not 0 < slowness <= MAX_SLOWNESS:
            raise UserError(
                f"--slow-host {word}: write 3:2.0 for host 3 to take twice as long (up to {MAX_SLOWNESS:g})"
            )
        if host in factors:
            raise UserError(f"--slow-host {word}: host {host} has a factor already; give one")
        factors[host] = slowness
    return tuple(sorted(factors.items()))


def burst_bytes(rate: str) -> int:
    """Returns the size of the token bucket of a link."""
    return max(_MIN_BURST_BYTES, round(bits_per_second(rate) / 8 * _BURST_SECONDS))


def rate_commands(cluster: Cluster, host: str, rate: str, shaped: bool) -> list[list[str]]:
    """Returns the commands that set the rate of a host's link at both ends. A change keeps the queued packets.

    Args:
        rate: the rate, as it would be if time were not stretched.
        shaped: whether the link already has a rate limit.
    """
    ends = ((cluster.namespace(host), INTERFACE), (cluster.switch, host))
    if rate == "unlimited":
        return [
            ["tc", "-n", namespace, "qdisc", "del", "dev", device, "root"]
            for namespace, device in ends
            if shaped
        ]
    bits = round(bits_per_second(rate) / cluster.time_stretch)
    # The burst may pass at once after a pause, so a fair link has a smaller one.
    burst = burst_bytes(rate) // (8 if cluster.has_fair_links else 1)
    shaping = ["handle", "1:", "tbf", "rate", f"{bits}bit", "burst", f"{burst}b"]
    queue = ["latency", f"{_QUEUE_SECONDS * cluster.time_stretch * 1e3:g}ms"]
    return [
        ["tc", "-n", namespace, "qdisc", "replace", "dev", device, "root", *shaping, *queue]
        for namespace, device in ends
    ]


def cable_ends(cluster: Cluster, host: str) -> tuple[str, str]:
    """Returns the devices between which a delay line goes: the peer of the host's interface, and that of its port."""
    number = cluster.hosts.index(host)
    return f"outer{number}", f"inner{number}"


def build_commands(cluster: Cluster) -> list[list[str]]:
    """Returns the commands that build the network. The host shapes its uplink, and its port shapes the downlink."""
    switch = cluster.switch
    commands = [
        ["ip", "netns", "add", switch],
        ["ip", "-n", switch, "link", "add", BRIDGE, "type", "bridge"],
        ["ip", "-n", switch, "link", "set", BRIDGE, "up"],
    ]
    for host in cluster.hosts:
        namespace = cluster.namespace(host)
        peer = host
        if cluster.delay_by is not None:
            peer, inner = cable_ends(cluster, host)
            commands.append(["ip", "-n", switch, "link", "add", host, "type", "veth", "peer", "name", inner])
        veth = ["type", "veth", "peer", "name", peer, "netns", switch]
        commands += [
            ["ip", "netns", "add", namespace],
            ["ip", "link", "add", INTERFACE, "netns", namespace, *veth],
            ["ip", "-n", switch, "link", "set", host, "master", BRIDGE, "up"],
            ["ip", "-n", namespace, "link", "set", "lo", "up"],
            ["ip", "-n", namespace, "addr", "add", f"{cluster.address(host)}/24", "dev", INTERFACE],
            ["ip", "-n", namespace, "link", "set", INTERFACE, "up"],
        ]
        commands += rate_commands(cluster, host, cluster.rate, shaped=False)
    return commands


def cut_command(cluster: Cluster, host: str) -> list[str]:
    """Returns the command that unplugs a host from the switch. The host's own queue is not touched.

    Many kernels lack netem, and taking the host's interface down would notify its programs.
    """
    return ["ip", "-n", cluster.switch, "link", "set", host, "nomaster"]


def join_command(cluster: Cluster, host: str) -> list[str]:
    """Returns the command that undoes `cut_command`. It has no effect on a connected host."""
    return ["ip", "-n", cluster.switch, "link", "set", host, "master", BRIDGE]


def later_command(seconds: float, commands: Sequence[Sequence[str]], cluster: Cluster) -> list[str]:
    """Returns a command that runs `commands` some seconds after its input is closed.

    It runs in the cluster's switch, so `down` stops it.
    """
    script = "; ".join(shlex.join(command) for command in commands)
    return ["ip", "netns", "exec", cluster.switch, "sh", "-ec", f"cat; sleep {seconds:.3f}; {script}"]


# Many systems mount /run with noexec, so the directory of programs is mounted again with exec.
_HOLDER = """
hostname "$1"
mount -t tmpfs -o mode=1777 tmpfs /dev/shm
mount --bind "$2" /etc/hosts
mount --bind "$3" "$3"
mount -o remount,bind,exec "$3"
mount --bind "$4" "$5"
[ -z "$6" ] || mount --bind "$6" "$7"
echo ready
exec sleep infinity
"""


def holder_command(cluster: Cluster, host: str) -> list[str]:
    """Returns the command that keeps a host's hostname, /dev/shm, /etc/hosts, disk and IPC alive. It prints `ready`."""
    paths = [cluster.directory / "hosts", cluster.programs, cluster.host_file(host), HOST_FILE]
    if cluster.private_disks is not None:
        paths += [cluster.disk(host), Path(cluster.private_disks)]
    inside = ["sh", "-ec", _HOLDER, "holder", host, *map(str, paths)]
    # `ip netns exec` creates a mount namespace, so these mounts are invisible elsewhere.
    return ["ip", "netns", "exec", cluster.namespace(host), "unshare", "--uts", "--ipc", *inside]


def enter_command(holder_pid: int, command: list[str], directory: str) -> list[str]:
    """Returns the command that runs `command` in the namespaces of a host, in the working directory `directory`."""
    enter = ["nsenter", f"--target={holder_pid}", "--net", "--uts", "--ipc", "--mount"]
    # nsenter's own option for the directory would open it before entering the namespaces.
    inside = ["sh", "-c", 'cd "$1" && shift && exec "$@"', "sh", directory, *command]
    return [*enter, "--", *inside]


def hosts_file(cluster: Cluster) -> str:
    """Returns the content of /etc/hosts inside the hosts."""
    lines = ["127.0.0.1 localhost"] + [f"{cluster.address(host)} {host}" for host in cluster.hosts]
    return "\n".join(lines) + "\n"


def hostfile(cluster: Cluster) -> str:
    """Returns the hostfile for horovodrun and Open MPI."""
    return "".join(f"{host} slots={cluster.ranks_per_host}\n" for host in cluster.hosts)


def machinefile(cluster: Cluster) -> str:
    """Returns the hostfile for MPICH's mpirun."""
    return "".join(f"{host}:{cluster.ranks_per_host}\n" for host in cluster.hosts)


def attributes(cluster: Cluster, host: str) -> str:
    """Returns the content of a host's HOST_FILE, which `communication/runtime/emulated_host.py` reads.

    It is a file because a launcher might not forward an environment variable to other hosts.
    """
    fields = {"slowness": cluster.slowness(host), "time_stretch": cluster.time_stretch}
    return json.dumps({"cluster": cluster.name, "host": host, **fields}) + "\n"
