"""The commands that delay the emulated cluster's packets. These tests need neither root, netem nor wirefilter."""

from __future__ import annotations

import numpy as np
import pytest
from test_emulated_cluster import words_after

from pushreduce.research.cluster.emulated import delay, link_commands, namespaces, plan
from pushreduce.research.cluster.emulated.plan import Cluster, UserError


def delayed(**fields) -> Cluster:
    usual = {"name": "a", "num_hosts": 2, "rate": "100mbit", "network": 0, "ssh": "sshd"}
    return Cluster(**usual | {"delay_ms": 50.0, "delay_by": "wirefilter"} | fields)


def wirefilter_delays(cluster: Cluster) -> np.ndarray:
    """Returns evenly spaced draws of wirefilter, which rounds each down to whole milliseconds."""
    middle, spread = map(float, words_after(delay.wirefilter_command(cluster, "node0"), "--delay").split("+"))
    return np.floor(middle + spread * np.linspace(-1, 1, 20_001)[1::2])


@pytest.mark.parametrize(("text", "expected"), [("50", 50), ("50ms", 50), ("12.5ms", 12.5), ("0", 0)])
def test_milliseconds_may_have_their_unit(text, expected):
    assert delay.parse_milliseconds("--delay", text) == expected


@pytest.mark.parametrize("text", ["", "ms", "-5", "nan", "inf", "1s", "50us", "1e3", "50 ms", "5+1", "5\n"])
def test_anything_else_is_refused_in_one_line(text):
    with pytest.raises(UserError, match=r"^--jitter .*: give milliseconds, such as 50 or 12\.5ms$"):
        delay.parse_milliseconds("--jitter", text)


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"jitter_ms": 51}, "--jitter 51 exceeds --delay 50"),
        ({"jitter_ms": 5, "delay_ms": 0, "delay_by": None}, "--jitter 5 exceeds --delay 0"),
        ({"time_stretch": 21}, "at most 1000 ms"),
        ({"delay_ms": 1}, "--delay 1 is too short"),
        ({"jitter_ms": 0.5}, "--jitter 0.5 is too short"),
        ({"rate": "1gbit"}, "give at most 250mbit"),
        ({"rate": "1gbit", "time_stretch": 2}, "give at most 500mbit"),
        ({"rate": "unlimited"}, "too fast for wirefilter"),
    ],
)
def test_what_cannot_be_emulated_is_refused(fields, message):
    with pytest.raises(UserError, match=message):
        delay.check(delayed(**fields))


@pytest.mark.parametrize("fields", [{"delay_by": "netem"}, {"time_stretch": 4}])
def test_netem_or_a_stretch_allows_a_fast_link_with_a_short_delay(fields):
    cluster = delayed(rate="1gbit", delay_ms=0.5, **fields)
    delay.check(cluster)
    assert delay.load_warning(cluster, [cluster.rate] * 2, num_cpus=4) is None


def test_a_warning_comes_when_wirefilter_needs_most_of_the_cpus():
    assert delay.load_warning(delayed(), ["100mbit"] * 4, num_cpus=2) is None
    assert "about 2.0 of this machine's 2 CPUs" in delay.load_warning(delayed(), ["100mbit"] * 8, num_cpus=2)


@pytest.mark.parametrize("delay_ms", [20, 25, 12.5, 150.2])
@pytest.mark.parametrize("jitter_ms", [0, 2, 3.3, 10])
@pytest.mark.parametrize("stretch", [1, 1.5])
def test_wirefilter_holds_packets_for_half_a_round_trip_on_average(delay_ms, jitter_ms, stretch):
    delays = wirefilter_delays(delayed(delay_ms=delay_ms, jitter_ms=jitter_ms, time_stretch=stretch))
    assert delays.mean() == pytest.approx(delay_ms * stretch / 2, abs=1e-3)
    assert np.abs(delays - delays.mean()).max() == pytest.approx(jitter_ms * stretch / 2, abs=1)


def test_a_whole_number_of_milliseconds_does_not_vary():
    assert set(wirefilter_delays(delayed())) == {25}


def test_netem_gets_half_a_round_trip_and_keeps_packets_in_order():
    cluster = delayed(delay_by="netem", delay_ms=12.5, jitter_ms=0.5, time_stretch=2)
    (netem,) = (" ".join(each) for each in delay.splice_commands(cluster, "node1") if "netem" in each)
    assert netem == (
        "tc -n pushreduce-a-switch qdisc add dev inner1 root netem limit 10000000 delay 12500us 500us rate 1000gbit"
    )


@pytest.mark.parametrize(
    ("delay_by", "outwards"),
    [("netem", {"outer249": "inner249"}), ("wirefilter", {"outer249": "enter249", "leave249": "inner249"})],
)
def test_only_what_a_host_sends_passes_its_delay_line(delay_by, outwards):
    cluster = delayed(delay_by=delay_by, num_hosts=plan.MAX_HOSTS)
    commands = delay.splice_commands(cluster, "node249")
    redirections = {words_after(each, "dev"): each[-1] for each in commands if "mirred" in each}
    assert redirections == outwards | {"inner249": "outer249"}
    cables = {words_after(each, "name"): each for each in plan.build_commands(cluster) if "veth" in each}
    assert words_after(cables["outer249"], "netns") == cluster.namespace("node249")
    assert words_after(cables["inner249"], "add") == "node249"
    for command in commands:
        assert command[1] in ("-n", "netns"), "nothing is made in the machine's own namespace"


def test_a_fair_links_socket_holds_more_than_is_in_flight():
    (script,) = {
        each[-1] for each in link_commands.fair_link_commands(delayed(delay_ms=150)) if "tcp_wmem" in each[-1]
    }
    assert int(script.split()[3]) > 1.5 * 100e6 / 8 * 0.150


@pytest.mark.parametrize(
    ("has_netem", "wirefilter", "expected"),
    [(True, "/bin/wirefilter", "netem"), (False, "/bin/wirefilter", "wirefilter"), (False, None, None)],
)
def test_netem_comes_first_and_a_missing_package_is_named(monkeypatch, has_netem, wirefilter, expected):
    def call(command):
        if not has_netem:
            raise namespaces.SystemRefusalError("Specified qdisc kind is unknown.")

    monkeypatch.setattr(namespaces, "call", call)
    monkeypatch.setattr(namespaces.shutil, "which", lambda program: wirefilter)
    if expected is None:
        with pytest.raises(UserError, match="install the package vde-wirefilter"):
            namespaces.choose_delay()
    else:
        assert namespaces.choose_delay() == expected
