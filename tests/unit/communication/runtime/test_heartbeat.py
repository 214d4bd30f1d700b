"""A host's watchdog, with processes that stand in for ranks, and the choice of the address that hosts connect to."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from ipaddress import IPv4Interface

import pytest

from pushreduce.communication.runtime.health import heartbeat, watchdog
from pushreduce.communication.runtime.health.watchdog import LOST, OVER, Watchdog, Watched

PYTHON = [sys.executable, "-I", "-S"]


@contextmanager
def watched_host(
    has_own_output=False,
) -> Iterator[tuple[subprocess.Popen, list[subprocess.Popen], socket.socket]]:
    """Yields a watchdog, its ranks 3 and 4, and the far end of its connection to a host with ranks 0, 1 and 2."""
    with ExitStack() as stack:
        watched: dict[socket.socket, Watched] = {}
        ranks = []
        for rank in (3, 4):
            own, other = socket.socketpair()
            with other:
                sleeps = [*PYTHON, "-c", "import signal; signal.pause()"]
                ranks.append(subprocess.Popen(sleeps, pass_fds=[other.fileno()]))
            stack.callback(ranks[-1].wait)
            stack.callback(ranks[-1].kill)
            watched[stack.enter_context(own)] = Watched("here", [rank], ranks[-1].pid)
        own, there = map(stack.enter_context, socket.socketpair())
        watched[own] = Watched("there", [0, 1, 2], None)
        descriptors = [connection.fileno() for connection in watched]
        program = [*PYTHON, watchdog.__file__]
        dog = subprocess.Popen(program, stdin=subprocess.PIPE, stderr=subprocess.PIPE, pass_fds=descriptors)
        stack.callback(dog.kill)
        assert dog.stdin is not None
        task = [{"connection": connection.fileno(), **asdict(each)} for connection, each in watched.items()]
        options = {"silence_seconds": 20, "launchers": [], "has_own_output": has_own_output}
        dog.stdin.write(json.dumps({"watched": task, **options}).encode())
        for connection in watched:
            connection.close()
        yield dog, ranks, there


@pytest.mark.parametrize(
    ("lost", "expected_text"),
    [("rank", "rank 3 on here is gone"), ("host", "ranks 0, 1, 2 on there are gone")],
)
def test_a_loss_is_reported_once_and_ends_all_other_ranks(lost, expected_text) -> None:
    with watched_host() as (dog, ranks, there):
        if lost == "rank":
            ranks[0].kill()
        else:
            there.close()
        output = dog.communicate(timeout=60)[1].decode()
        assert output.startswith(f"error: {expected_text} (")
        assert output.count("\n") == 1
        assert [rank.wait(60) for rank in ranks] == [-signal.SIGKILL] * 2
        if lost == "rank":
            assert there.recv(9) == LOST


@pytest.mark.parametrize("message", [OVER, OVER + OVER, LOST])
def test_a_report_from_another_host_is_not_repeated(message) -> None:
    with watched_host() as (dog, ranks, there):
        there.send(message)
        assert dog.communicate(timeout=60)[1] == b""
        if message != LOST:
            assert [rank.poll() for rank in ranks] == [None] * 2
        else:
            assert [rank.wait(60) for rank in ranks] == [-signal.SIGKILL] * 2


def test_hosts_with_their_own_launchers_each_show_the_report() -> None:
    with watched_host(has_own_output=True) as (dog, ranks, there):
        ranks[0].kill()
        report = dog.communicate(timeout=60)[1]
        message = there.recv(1000)
    assert report.startswith(b"error: rank 3 on here is gone")
    with watched_host(has_own_output=True) as (dog, ranks, there):
        there.send(message)
        assert dog.communicate(timeout=60)[1] == report
        assert [rank.wait(60) for rank in ranks] == [-signal.SIGKILL] * 2


def test_a_late_watchdog_reports_the_first_lost_rank() -> None:
    """By that time, other ranks have exited or reported errors because of the lost rank."""
    with ExitStack() as stack:
        ends = {rank: tuple(map(stack.enter_context, socket.socketpair())) for rank in range(4)}
        dog = Watchdog({own: Watched("here", [rank], None) for rank, (own, _) in ends.items()}, 20, [])
        ends[2][1].close()
        ends[0][1].send(OVER)
        ends[1][1].close()
        message, lost, _ = dog.wait()
        assert (message, lost.ranks) == (b"", [2])


@pytest.mark.parametrize(
    ("ended_by", "of_rank_0", "lost"),
    [
        pytest.param({1: signal.SIGKILL}, "nothing", 1, id="before another rank fails"),
        pytest.param({1: signal.SIGKILL}, "exit message", 1, id="rank 0 reports a resulting error"),
        pytest.param({0: signal.SIGTERM, 1: signal.SIGKILL}, "end", 0, id="the launcher cleans up"),
    ],
)
def test_a_killed_rank_is_known_before_its_connection_closes(ended_by, of_rank_0, lost) -> None:
    with ExitStack() as stack:
        ends = [tuple(map(stack.enter_context, socket.socketpair())) for _ in range(2)]
        sleeps = [*PYTHON, "-c", "import signal; signal.pause()"]
        ranks = [stack.enter_context(subprocess.Popen(sleeps)) for _ in ends]
        for process in ranks:
            stack.callback(process.kill)
        dog = Watchdog({ends[rank][0]: Watched("here", [rank], ranks[rank].pid) for rank in range(2)}, 20, [])
        for rank, number in ended_by.items():
            ranks[rank].send_signal(number)
            os.waitid(os.P_PID, ranks[rank].pid, os.WEXITED | os.WNOWAIT)
        if of_rank_0 == "end":
            ends[0][1].close()
        elif of_rank_0 == "exit message":
            ends[0][1].send(OVER)
        message, named, _ = dog.wait()
        assert (message, named.ranks) == (b"", [lost])


def test_a_process_with_a_reused_pid_is_not_signalled() -> None:
    with subprocess.Popen([*PYTHON, "-c", "import signal; signal.pause()"]) as process:
        started = watchdog._started(process.pid)
        assert not watchdog._signal({process.pid: str(int(started) - 1)}, signal.SIGKILL)
        assert process.poll() is None
        assert watchdog._signal({process.pid: started}, signal.SIGTERM)
        assert process.wait(60) == -signal.SIGTERM


def test_a_launcher_is_ended_with_its_ssh_and_no_other_child(tmp_path) -> None:
    (tmp_path / "mpirun").symlink_to(shutil.which("sh"))
    (tmp_path / "ssh").symlink_to(shutil.which("sleep"))
    rank = f'{sys.executable} -c "import {heartbeat.__name__} as h; print(*h._launchers())"'
    script = f"""
        sleep 60 & other=$!
        ./ssh 60 &
        until grep -qx ssh /proc/$!/comm; do :; done
        echo $$ $!; {rank}; kill $! $other
    """
    output = subprocess.check_output(["./mpirun", "-c", script], cwd=tmp_path, text=True, timeout=60)
    expected, found = output.splitlines()
    assert found == expected


def test_hosts_connect_through_a_network_that_all_share() -> None:
    first, second, third = (
        [IPv4Interface(f"192.168.{host}.1/24"), IPv4Interface(f"10.0.0.{host}/16")] for host in (1, 2, 3)
    )
    assert heartbeat.common_address([first, second, third]) == "10.0.0.1"
    # The hosts are connected through a router.
    assert heartbeat.common_address([first, second[:1]]) == "192.168.1.1"
