"""Replaces ssh inside an emulated cluster on a machine without sshd, by entering the other host's namespaces.

    ssh_stand_in.py CLUSTER [ssh's options] HOST [COMMAND...]

Like ssh, it joins the words of the command with spaces and runs them with the user's shell in the home directory.
Unlike ssh, it passes on the whole environment, as the sshd of an emulated cluster also does. Nothing is sent over the
emulated network, but a host that is cut off cannot be reached. All options but `-n` and `-G` are accepted and ignored.
"""

from __future__ import annotations

import getopt
import os
import pwd
import sys
from dataclasses import dataclass
from pathlib import Path

_OPTIONS = "46AaCfGgKkMNnqsTtVvXxYyB:b:c:D:E:e:F:I:i:J:L:l:m:O:o:p:Q:R:S:W:w:"
"""The options of ssh in getopt's form, in which a colon follows each one that takes a value."""


@dataclass(frozen=True)
class Request:
    """A parsed ssh command line."""

    host: str
    command: str
    """The command to run. If it is empty, a shell is started."""
    reads_input: bool
    describes: bool
    """Whether -G was given, which only prints how the host would be reached."""


def parse(words: list[str]) -> Request:
    """Parses an ssh command line.

    Raises:
        ValueError: if the host or an option's value is missing, or an option is unknown to ssh.
    """
    try:
        options, rest = getopt.getopt(words, _OPTIONS)
        if not rest:
            raise ValueError("no host given")
        host, *command = rest
        if words[: -len(rest)][-1:] != ["--"]:  # ssh also accepts options between the host and the command.
            later, command = getopt.getopt(command, _OPTIONS)
            options += later
    except getopt.GetoptError as error:
        is_known = f"{error.opt}:" in _OPTIONS
        raise ValueError(str(error) if is_known else f"unknown option -- {error.opt}") from error
    given = dict(options)
    return Request(host.rpartition("@")[2], " ".join(command), "-n" not in given, "-G" in given)


def main() -> None:
    """Replaces this process by the command in the other host. If that fails, it exits with code 255, like ssh."""
    from pushreduce.research.cluster.emulated import links, namespaces, plan
    from pushreduce.research.cluster.emulated.plan import Cluster

    try:
        request = parse(sys.argv[2:])
        cluster = Cluster.from_json((plan.ROOT_DIRECTORY / sys.argv[1] / "cluster.json").read_text())
        by_address = {cluster.address(host): host for host in cluster.hosts}
        host = by_address.get(request.host, request.host)
        if request.describes:
            print(f"hostname {request.host}\nport 22")
            # Naming a proxy keeps callers from probing port 22, on which nothing listens here. A name outside the
            # cluster gets no proxy, so that callers look it up and find the same fault as they do with real ssh.
            if host in cluster.hosts:
                print("proxycommand nsenter")
            return
        if host not in cluster.hosts:
            raise ValueError(f"{host} is not a host of cluster {cluster.name}")
        pid = namespaces.holder_pid(cluster, host)
        if host in links.cut_off(cluster):
            raise ValueError(f"connect to host {host}: No route to host")
    except (OSError, ValueError) as error:
        print(f"ssh: {error}", file=sys.stderr)
        sys.exit(255)
    if not request.reads_input:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    user = pwd.getpwuid(os.getuid())
    shell = [user.pw_shell or "/bin/sh"]
    command = plan.enter_command(
        pid, [*shell, "-c", request.command] if request.command else shell, user.pw_dir
    )
    os.execvp(command[0], command)


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[4]))
    main()
