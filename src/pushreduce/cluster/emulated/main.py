"""A cluster of several hosts on this machine, for trying out what happens on a slow network. Needs root.

    scripts/emulated_cluster up --hosts 8 --rate 100mbit       builds it; prints where its hostfile is
    scripts/emulated_cluster run -- horovodrun -np 8 --hostfile /run/pushreduce-cluster/default/hostfile \\
        python src/train.py                                    runs a command in its first host
    scripts/emulated_cluster change --rate 10mbit --host 3     from now on, also while a command runs
    scripts/emulated_cluster change --outage-seconds 5         no packet passes for so long
    scripts/emulated_cluster change --loss-percent 1           so many packets are lost, each way
    scripts/emulated_cluster status                            every cluster on this machine
    scripts/emulated_cluster down                              ends what runs in it and removes it

The hosts, node0, node1 and so on, are network namespaces on one bridge. Each has its own hostname, /dev/shm,
/etc/hosts and interface eth0, so that MPI takes them for machines and uses the network, which is shaped to the rate in
both directions. They share this machine's files, processors and memory, and have no way out to other networks. `ssh`
from host to host is sshd's where openssh-server is installed, else a stand-in's. Several clusters (--name) can stand
side by side.

With --stretch K the links have a K-th of their rate, and what `src/train.py --emulated-step-seconds` computes takes K
times as long; rates and seconds are given to this program as if time were not stretched.

Exit code: 2 for what the user can put right, 1 where the system refuses, else that of the command.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
from typing import NoReturn

from pushreduce.cluster.emulated import links, namespaces, plan, running, secure_shell
from pushreduce.cluster.emulated.namespaces import SystemRefusalError
from pushreduce.cluster.emulated.plan import Cluster, UserError

_MAX_OUTAGE_SECONDS = 86400
_PROGRAMS = {"ip": "iproute2", "tc": "iproute2", "nsenter": "util-linux", "unshare": "util-linux"}


def main() -> None:
    """Command line."""
    arguments = parse(sys.argv[1:])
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
        fail(str(error), 2)
    except SystemRefusalError as error:
        fail(str(error), 1)


class OneLineParser(argparse.ArgumentParser):
    """Says what is wrong without the usage, which `--help` prints; the parsers of the actions do, too."""

    def error(self, message: str) -> NoReturn:
        fail(f"{message}; see {self.prog} --help", 2)


def parse(words: list[str]) -> argparse.Namespace:
    """The command line; ends the process with code 2 where it is wrong."""
    parser = OneLineParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    actions = parser.add_subparsers(required=True, metavar="up|run|change|status|down")
    named = OneLineParser(add_help=False)
    named.add_argument("--name", default=plan.DEFAULT_NAME, help="of the cluster (default: %(default)s)")

    up_parser = actions.add_parser("up", parents=[named], help="build a cluster", allow_abbrev=False)
    up_parser.add_argument("--hosts", type=int, default=8, help="how many (default: %(default)s)")
    up_parser.add_argument(
        "--rate", default="100mbit", help="of each link, each way, or unlimited (%(default)s)"
    )
    up_parser.add_argument(
        "--ranks-per-host", type=int, default=1, help="slots in the hostfiles (default: %(default)s)"
    )
    up_parser.add_argument(
        "--slow-host",
        action="append",
        default=[],
        metavar="HOST:FACTOR",
        help="this host takes so many times as long for emulated steps; may be repeated",
    )
    up_parser.add_argument(
        "--stretch",
        type=float,
        default=1.0,
        metavar="K",
        help="time, so that many hosts stay true (default: 1)",
    )
    up_parser.add_argument(
        "--fair-links",
        action="store_true",
        help="shared evenly, with small buffers (default: one deep queue)",
    )
    up_parser.add_argument(
        "--ssh", choices=["auto", "sshd", "stand-in"], default="auto", help="(default: sshd where installed)"
    )
    up_parser.set_defaults(action=up)

    run_parser = actions.add_parser(
        "run", parents=[named], help="run a command in a host", allow_abbrev=False
    )
    run_parser.add_argument("--host", type=int, default=0, help="its number (default: %(default)s)")
    run_parser.add_argument("command", nargs=argparse.REMAINDER, help="-- COMMAND and its arguments")
    run_parser.set_defaults(action=run)

    change_parser = actions.add_parser(
        "change", parents=[named], help="change links that are in use", allow_abbrev=False
    )
    what = change_parser.add_mutually_exclusive_group(required=True)
    what.add_argument("--rate", help="of each link, each way, or unlimited")
    what.add_argument(
        "--outage-seconds", type=float, help="nothing passes for so long; Ctrl-C ends it at once"
    )
    what.add_argument("--loss-percent", type=float, help="packets lost at random, each way; 0: none")
    change_parser.add_argument(
        "--host", type=int, action="append", help="only its link; may be repeated (default: all)"
    )
    change_parser.set_defaults(action=change)

    actions.add_parser("status", help="list the clusters", allow_abbrev=False).set_defaults(action=status)
    actions.add_parser("down", parents=[named], help="remove a cluster", allow_abbrev=False).set_defaults(
        action=down
    )
    return parser.parse_args(words)


def fail(message: str, exit_code: int) -> NoReturn:
    """Ends with one line."""
    print(f"error: {message}", file=sys.stderr)
    sys.exit(exit_code)


def up(arguments: argparse.Namespace) -> int:
    """Builds a cluster."""
    ssh = secure_shell.choose(arguments.ssh)
    slow_hosts = plan.parse_slow_hosts(arguments.slow_host)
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
        )
        if namespaces.remove(arguments.name):
            print(f"removed what was left of an earlier cluster {arguments.name}", file=sys.stderr)
        namespaces.build(cluster, secure_shell.start)
        print(describe(cluster))
    return 0


def run(arguments: argparse.Namespace) -> int:
    """Runs a command in a host."""
    command = arguments.command[1:] if arguments.command[:1] == ["--"] else arguments.command
    if not command:
        raise UserError("no command: write `scripts/emulated_cluster run -- COMMAND`")
    cluster = namespaces.find(arguments.name)
    if not 0 <= arguments.host < cluster.num_hosts:
        raise UserError(
            f"--host {arguments.host}: cluster {cluster.name} has hosts 0 to {cluster.num_hosts - 1}"
        )
    return running.run(cluster, cluster.hosts[arguments.host], command)


def change(arguments: argparse.Namespace) -> int:
    """Changes links that are in use."""
    where = (
        "all links" if arguments.host is None else f"host {', '.join(map(str, sorted(set(arguments.host))))}"
    )
    if arguments.rate is not None:
        links.change_rate(arguments.name, arguments.host, arguments.rate)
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


def down(arguments: argparse.Namespace) -> int:
    """Removes a cluster or what is left of one."""
    plan.check_name(arguments.name)
    with namespaces.lock():
        if not namespaces.remove(arguments.name):
            raise UserError(f"there is no cluster {arguments.name}; see `scripts/emulated_cluster status`")
    return 0


def status(_arguments: argparse.Namespace) -> int:
    """Lists the clusters."""
    with namespaces.lock():  # or one could go away under it
        names = namespaces.known_names()
        for name in names:
            if namespaces.is_whole(name):
                cluster = namespaces.find(name)
                pids = namespaces.pids_in([cluster.namespace(host) for host in cluster.hosts])
                print(describe(cluster) + f"\n  processes: {len(pids)}")
            else:
                print(f"cluster {name} is incomplete or broken: take it down (--name {name})")
        if not names:
            print("no cluster is up")
    return 0


def describe(cluster: Cluster) -> str:
    """What a user has to know of it, with its links as they are now."""
    first, last = cluster.hosts[0], cluster.hosts[-1]
    way = "sshd" if cluster.ssh == "sshd" else "a stand-in (openssh-server is not used)"
    slots = "1 rank" if cluster.ranks_per_host == 1 else f"{cluster.ranks_per_host} ranks"
    present = links.present(cluster)
    lines = [
        f"cluster {cluster.name}: hosts {first} ({cluster.address(first)}) to {last} ({cluster.address(last)}), "
        f"{slots} each, links {cluster.rate} each way, ssh by {way}"
    ]
    built = cluster.rate if cluster.rate == "unlimited" else plan.rate_of(plan.bits_per_second(cluster.rate))
    if changed := [f"{host} {link.rate}" for host, link in present.items() if link.rate != built]:
        lines.append(f"  changed links: {', '.join(changed)}")
    if cut := [host for host, link in present.items() if link.is_cut]:
        lines.append(f"  cut off: {', '.join(cut)}")
    if lossy := [host for host, link in present.items() if link.is_lossy]:
        lines.append(f"  losing packets: {', '.join(lossy)}")
    if slow := [f"{cluster.hosts[number]} {factor:g} times" for number, factor in cluster.slow_hosts]:
        lines.append(f"  slower in emulated steps: {', '.join(slow)}")
    if cluster.has_fair_links:
        lines.append("  links are shared evenly, and buffers are small")
    if cluster.time_stretch != 1:
        lines.append(f"  time is stretched by {cluster.time_stretch:g}: links have that part of their rate")
    lines += [
        f"  horovodrun, Open MPI: {cluster.directory / 'hostfile'}",
        f"  MPICH:                {cluster.directory / 'machinefile'}",
    ]
    return "\n".join(lines)
