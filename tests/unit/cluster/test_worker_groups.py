"""The rules by which the hosts of `pushreduce run` form a worker group."""

import itertools
import math

import pytest
from msgspec.structs import replace

from pushreduce.run.agent import rendezvous
from pushreduce.run.agent.job_folder import JobFolder
from pushreduce.run.agent.rendezvous import GroupMember, HostStatus


def host(name, phase="ready", **entries):
    return HostStatus(GroupMember(name, name, "vm", 1), name, phase, **{"resumption": "on demand"} | entries)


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


def test_only_a_host_that_joins_a_running_job_is_on_probation():
    new, old = host("a"), host("b", num_rounds=1)
    group = old.member, new.member
    assert rendezvous.is_on_probation(new, group, [old, new])
    assert not rendezvous.is_on_probation(old, group, [old, new])
    has_just_entered = replace(old, phase="training", group=group)
    assert not rendezvous.is_on_probation(new, group, [has_just_entered, new])
    has_crashed = replace(new, num_rounds=1, is_on_probation=True)
    assert rendezvous.is_on_probation(has_crashed, group, [old, has_crashed])
    assert not rendezvous.is_on_probation(has_crashed, group[1:], [has_crashed])


def test_a_finished_job_deletes_only_its_own_states(tmp_path):
    folder = JobFolder(tmp_path / ".pushreduce" / "command")
    folder.path.mkdir(parents=True)
    for name in ("own", ".tmp-own", "before the edit"):
        (folder.path / name).touch()
    folder.remove_states(["own"])
    assert [path.name for path in folder.path.iterdir()] == ["before the edit"]
    folder.remove_states(["before the edit"])
    assert not list(tmp_path.iterdir())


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


def elect(statuses, group):
    """Lets the hosts of `group` complete a round among themselves, and returns whether they may upload."""
    members = tuple(statuses[each].member for each in group)
    known = [each for name, each in statuses.items() if name in group or each.is_leaving]
    electorate, missing = rendezvous.election(members, known)
    statuses.update({each: replace(statuses[each], electorate=electorate) for each in group})
    return not missing


def started(hosts):
    statuses = {each: host(each) for each in hosts}
    assert elect(statuses, hosts)
    return statuses


@pytest.mark.parametrize("hosts", ["ab", "abc", "abcd", "abcde"])
def test_exactly_one_side_of_any_partition_uploads(hosts):
    for size in range(1, len(hosts)):
        for side in itertools.combinations(hosts, size):
            statuses = started(hosts)
            assert elect(statuses, side) != elect(statuses, [each for each in hosts if each not in side])


def test_the_upload_outlasts_the_loss_of_the_first_of_three_hosts_and_then_of_the_last():
    statuses = started("abc")
    assert elect(statuses, "bc")
    assert elect(statuses, "b")
    assert not elect(statuses, "ac")


def test_the_second_of_two_hosts_uploads_only_if_the_first_has_said_that_it_leaves():
    statuses = started("ab")
    assert not elect(statuses, "b")
    statuses["a"] = replace(statuses["a"], is_leaving=True)
    assert elect(statuses, "b")


def test_newcomers_give_no_majority_but_the_lost_hosts_return_does():
    statuses = started("ab") | {"x": host("x"), "y": host("y"), "r": replace(host("r"), identity="a")}
    assert not elect(statuses, "bxy")
    assert elect(statuses, "br")


def test_a_restarted_host_cannot_vote_a_second_time():
    statuses = started("abc") | {"r": replace(host("r"), identity="b")}
    assert elect(statuses, "ab")
    assert not elect(statuses, "cr")


def test_of_two_groups_that_will_not_join_the_one_that_may_upload_goes_on():
    entitled = host("b", "training", group=(host("b").member,), refusals={"a": "too late"})
    apart = host("a", "training", group=(host("a").member,), refusals={"b": "too late"}, is_apart=True)
    assert rendezvous.has_to_leave(apart, entitled)
    assert not rendezvous.has_to_leave(entitled, apart)


def test_a_finished_job_is_not_resumed_from_a_late_hosts_state():
    finished = host("a", "waiting", finished_note="the note")
    late = host("b", "waiting", state_folder="the folder")
    assert rendezvous.finished_before([late, finished]).startswith("vm has finished this job without vm (2)")
    assert not rendezvous.finished_before([host("b", "waiting"), finished])
    assert not rendezvous.finished_before([late, finished, host("c", "training", num_rounds=1)])
