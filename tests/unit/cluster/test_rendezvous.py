"""The rules by which the hosts of `pushreduce run` form a worker group."""

import math

import pytest
from msgspec.structs import replace

from pushreduce.cluster.run import rendezvous
from pushreduce.cluster.run.rendezvous import Member, Status


def host(name, phase="ready", **entries):
    return Status(Member(name, name, "vm", 1), name, phase, **{"resumption": "on demand"} | entries)


def names(group):
    return "".join(each.name for each in group)


def test_the_first_group_waits_for_all_hosts_and_puts_the_reporter_first():
    assert not rendezvous.proposal(host("a"), [host("b")], 3)
    assert not rendezvous.proposal(host("a"), [host("b"), host("c", "loading")], 2)
    assert names(rendezvous.proposal(host("a"), [host("b", reports=True)], 2)) == "ba"


@pytest.mark.parametrize(
    ("newcomer", "group"),
    [(host("a"), "ba"), (host("a", "loading"), "b"), (host("a", facts={"seed": "1"}), "b")],
)
def test_a_restart_takes_only_newcomers_that_are_ready_and_alike(newcomer, group):
    assert names(rendezvous.proposal(host("b", num_rounds=1), [newcomer], 3)) == group


def test_newcomers_never_start_a_second_job():
    assert not rendezvous.proposal(host("a"), [host("b"), host("c", "training", num_rounds=1)], 2)


def test_a_host_follows_a_group_that_has_taken_up_its_earlier_proposal():
    a, b, c = map(host, "abc")
    own = replace(a, group=(a.member, b.member, c.member))
    other = replace(b, group=(a.member, b.member))
    assert not rendezvous.agreed_group(own, {"b": other, "c": c})
    assert names(rendezvous.agreed_group(own, {"b": replace(other, phase="training"), "c": c})) == "ab"


@pytest.mark.parametrize(
    ("entries", "num_failures", "seconds_left", "text"),
    [
        ({}, 2, 200, ""),
        ({}, 0, math.inf, ""),
        ({}, 0, 100, "it would save about 50 s, and a restart takes 70 s"),
        ({}, 3, 200, "it has been lost 3 times"),
        ({"resumption": "none"}, 0, 200, "the job has begun"),
        ({"facts": {"seed": "1"}}, 0, 200, "seed is 1 on vm but unknown on vm (2)"),
    ],
)
def test_a_newcomer_is_told_why_it_is_left_out(entries, num_failures, seconds_left, text):
    own = host("a", "training", group=(host("a").member,), **entries)
    reason = rendezvous.obstacle(own, host("b"), num_failures, seconds_left, 60.0)
    assert reason.startswith(text)
    assert bool(reason) == bool(text)
