"""Emulates a cluster of several hosts on this machine, for trying out a slow network. It needs root.

    pushreduce emulate up --hosts 8 --rate 100mbit     builds a cluster and prints the path of its hostfile
    pushreduce emulate up --delay 50 --jitter 10       builds one whose round trips take 40 to 60 ms
    pushreduce emulate run -- COMMAND                  runs a command, such as horovodrun, in the first host
    pushreduce emulate change --rate 10mbit --host 3   changes a link, even while a command runs
    pushreduce emulate change --outage-seconds 5       drops all packets for that time
    pushreduce emulate change --loss-percent 1         drops that percentage of packets in each direction
    pushreduce emulate kill --host 3 --wipe-disk       kills a host, as a power failure would, and empties its disk
    pushreduce emulate revive --host 3                 brings it back
    pushreduce emulate status                          lists the clusters on this machine
    pushreduce emulate down                            stops the cluster's processes and removes it

The hosts node0, node1 and so on are network namespaces on one bridge. Each has its own hostname, /dev/shm, /etc/hosts
and interface eth0, so MPI treats them as separate machines and uses the network. Links are shaped to the given rate in
both directions. The hosts share this machine's CPUs, its memory and all files outside --private-disks, and cannot reach
other networks. ssh between hosts uses sshd if openssh-server is installed, and a stand-in otherwise. Several clusters
(--name) can exist at once.

With --stretch K, link rates are divided by K, and round trips and steps emulated with `--emulated-step-seconds` take K
times as long. Give rates and durations to this command as if time were not stretched.

The exit code is 2 after a mistake that you can correct, 1 if the system refuses, and otherwise that of the command.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
from dataclasses import dataclass, field
from typing import Literal

from pushreduce.cli.entry import fail
from pushreduce.research.cluster.emulated import delay, links, namespaces, operations, plan, secure_shell
from pushreduce.research.cluster.emulated.namespaces import SystemRefusalError
from pushreduce.research.cluster.emulated.plan import Cluster, UserError
from pushreduce.settings.command_line import Parser, add_options

_MAX_OUTAGE_SECONDS = 86400
_PROGRAMS = {"ip": "iproute2", "tc": "iproute2", "nsenter": "util-linux", "unshare": "util-linux"}


def main() -> None:
    """Runs the action that the arguments of the process name, and exits with its exit code."""
    arguments = build_parser().parse_args()
    try:
        if os.geteuid() != 0:
            raise UserError("network namespaces need root: run it with sudo, or as root")
        os.environ["PATH"] = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
        for program, package in _PROGRAMS.items():
            if shutil.which(program) is None:
                raise UserError(f"{program} is not installed: install the package {package}")
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
            signal.signal(number, lambda number, _: sys.exit(128 + number))
        sys.exit(arguments.action(arguments))
    except UserError as error:
        fail(str(error))
    except SystemRefusalError as error:
        fail(str(error), 1)


@dataclass(frozen=True)
class _UpOptions:
    hosts: int = 8
    """The number of hosts."""
    rate: str = field(default="100mbit", metadata={"metavar": "RATE"})
    """The bandwidth of each link in each direction, or "unlimited"."""
    delay: str = field(default="0", metadata={"metavar": "MS"})
    """The round-trip time between any two hosts."""
    jitter: str = field(default="0", metadata={"metavar": "MS"})
    """The most by which a round trip is shorter or longer, at random."""
    ranks_per_host: int = 1
    """The slots of each host in the hostfiles."""
    stretch: float = field(default=1.0, metadata={"metavar": "K"})
    """Slow down links and emulated steps by this factor, so that one machine keeps up with many hosts."""
    fair_links: bool = False
    """Share each link evenly among peers, with small buffers. By default a link has one deep queue."""
    private_disks: str | None = field(default=None, metadata={"type": os.path.realpath, "metavar": "DIR"})
    """Give each host its own disk at this path. From outside, the disks are DIR/node0 and so on.
    They are kept when the cluster is removed.
    """
    ssh: Literal["auto", "sshd", "stand-in"] = "auto"
    """The ssh between hosts. By default it is sshd if that is installed, and a stand-in otherwise."""


def build_parser() -> Parser:
    """Returns the argument parser of the command, which has a subparser for each action."""
    parser = Parser("pushreduce emulate", description=__doc__)
    actions = parser.add_subparsers(required=True, metavar="up|run|change|kill|revive|status|down")
    named = Parser(add_help=False)
    named.add_argument(
        "--name", default=plan.DEFAULT_NAME, help="The name of the cluster. (default: %(default)s)"
    )

    up_parser = actions.add_parser("up", parents=[named], help="Build a cluster.")
    add_options(up_parser, _UpOptions())
    up_parser.add_argument(
        "--slow-host",
        action="append",
        default=[],
        metavar="HOST:FACTOR",
        help="Make emulated steps on this host take FACTOR times as long. The option may be repeated.",
    )
    up_parser.set_defaults(action=up)

    run_parser = actions.add_parser("run", parents=[named], help="Run a command in a host.")
    run_parser.add_argument(
        "--host", type=int, default=0, metavar="N", help="The number of the host. (default: %(default)s)"
    )
    run_parser.add_argument(
        "command",
        nargs=argparse.REMAINDER,
        metavar="COMMAND",
        help="The command and its arguments, after `--`.",
    )
    run_parser.set_defaults(action=run)

    change_parser = actions.add_parser(
        "change", parents=[named], help="Change links, even while they are in use."
    )
    what = change_parser.add_mutually_exclusive_group(required=True)
    what.add_argument("--rate", help='The new bandwidth in each direction, or "unlimited".')
    what.add_argument(
        "--outage-seconds",
        type=float,
        metavar="X",
        help="Drop all packets for this time. Ctrl-C ends the outage early.",
    )
    what.add_argument(
        "--loss-percent",
        type=float,
        metavar="X",
        help="Drop this percentage of packets at random in each direction.",
    )
    change_parser.add_argument(
        "--host",
        type=int,
        action="append",
        metavar="N",
        help="Change only this host's link instead of all links. The option may be repeated.",
    )
    change_parser.set_defaults(action=change)

    of_host = Parser(add_help=False, parents=[named])
    of_host.add_argument("--host", type=int, required=True, metavar="N", help="The number of the host.")
    kill_parser = actions.add_parser("kill", parents=[of_host], help="Cut off a host and kill its processes.")
    kill_parser.add_argument("--wipe-disk", action="store_true", help="Also empty the host's private disk.")
    kill_parser.set_defaults(action=kill)
    revive_parser = actions.add_parser("revive", parents=[of_host], help="Bring back a host that was killed.")
    revive_parser.set_defaults(action=revive)

    actions.add_parser("status", help="List the clusters.").set_defaults(action=status)
    actions.add_parser("down", parents=[named], help="Remove a cluster.").set_defaults(action=down)
    return parser


def up(arguments: argparse.Namespace) -> int:
    """Builds a cluster."""
    ssh = secure_shell.choose(arguments.ssh)
    slow_hosts = plan.parse_slow_hosts(arguments.slow_host)
    delay_ms = delay.parse_milliseconds("--delay", arguments.delay)
    jitter_ms = delay.parse_milliseconds("--jitter", arguments.jitter)
    with namespaces.lock():
        plan.check_name(arguments.name)
        if namespaces.is_whole(arguments.name):
            raise UserError(
                f"cluster {arguments.name} is up: take it down first, or give another --name to this one"
            )
        network = namespaces.free_network()
        cluster = Cluster(
            arguments.name,
            arguments.hosts,
            arguments.rate,
            network,
            ssh,
            arguments.ranks_per_host,
            slow_hosts,
            arguments.stretch,
            arguments.fair_links,
            arguments.private_disks,
            delay_ms,
            jitter_ms,
            namespaces.choose_delay() if delay_ms else None,
        )
        delay.check(cluster)
        if namespaces.remove(arguments.name):
            print(f"removed what was left of an earlier cluster {arguments.name}", file=sys.stderr)
        namespaces.build(cluster, secure_shell.start)
        print(operations.describe(cluster))
        _warn_of_load(cluster)
    if cluster.delay_by == "wirefilter" and not namespaces.permits_real_time():
        print(
            "warning: wirefilter is refused a real-time priority, so round trips grow while the CPUs are busy: "
            "run this where `chrt --fifo 1 true` succeeds",
            file=sys.stderr,
        )
    return 0


def _warn_of_load(cluster: Cluster) -> None:
    if cluster.delay_by is None:
        return
    rates = [link.rate for link in links.present(cluster).values()]
    if warning := delay.load_warning(cluster, rates, len(os.sched_getaffinity(0))):
        print(f"warning: {warning}", file=sys.stderr)


def run(arguments: argparse.Namespace) -> int:
    """Runs a command in a host."""
    command = arguments.command[1:] if arguments.command[:1] == ["--"] else arguments.command
    if not command:
        raise UserError("no command: write `pushreduce emulate run -- COMMAND`")
    cluster = namespaces.find(arguments.name)
    (host,) = links.chosen_hosts(cluster, [arguments.host])
    namespaces.check_delay_lines(cluster)
    return operations.run(cluster, host, command)


def change(arguments: argparse.Namespace) -> int:
    """Changes links that are in use."""
    where = (
        "all links" if arguments.host is None else f"host {', '.join(map(str, sorted(set(arguments.host))))}"
    )
    if arguments.rate is not None:
        _warn_of_load(links.change_rate(arguments.name, arguments.host, arguments.rate))
        print(f"{where}: {arguments.rate} each way from now on")
        return 0
    if arguments.loss_percent is not None:
        if not 0 <= arguments.loss_percent <= 100:
            raise UserError(f"--loss-percent {arguments.loss_percent:g}: give a number from 0 to 100")
        links.change_loss(arguments.name, arguments.host, arguments.loss_percent)
        print(f"{where}: {arguments.loss_percent:g} % of packets are lost each way from now on")
        return 0
    if not 0 < arguments.outage_seconds <= _MAX_OUTAGE_SECONDS:
        raise UserError(
            f"--outage-seconds {arguments.outage_seconds:g}: give a number above 0, up to {_MAX_OUTAGE_SECONDS}"
        )
    links.cut_for(arguments.name, arguments.host, arguments.outage_seconds)
    print(f"{where}: the outage is over")
    return 0


def kill(arguments: argparse.Namespace) -> int:
    """Kills a host."""
    operations.kill_host(arguments.name, arguments.host, wipe_disk=arguments.wipe_disk)
    print(f"host {arguments.host}: killed{', and its disk is empty' if arguments.wipe_disk else ''}")
    return 0


def revive(arguments: argparse.Namespace) -> int:
    """Brings back a host that was killed."""
    operations.revive_host(arguments.name, arguments.host)
    print(f"host {arguments.host}: up")
    return 0


def down(arguments: argparse.Namespace) -> int:
    """Removes a cluster, or the remains of one."""
    plan.check_name(arguments.name)
    with namespaces.lock():
        if not namespaces.remove(arguments.name):
            raise UserError(f"there is no cluster {arguments.name}; see `pushreduce emulate status`")
    return 0


def status(_arguments: argparse.Namespace) -> int:
    """Lists the clusters."""
    with namespaces.lock():  # Otherwise a cluster could be removed while it is listed.
        names = namespaces.known_names()
        for name in names:
            if namespaces.is_whole(name):
                cluster = namespaces.find(name)
                pids = namespaces.pids_in([cluster.namespace(host) for host in cluster.hosts])
                print(operations.describe(cluster) + f"\n  processes: {len(pids)}")
            else:
                print(f"cluster {name} is incomplete or broken: take it down (--name {name})")
        if not names:
            print("no cluster is up")
    return 0
