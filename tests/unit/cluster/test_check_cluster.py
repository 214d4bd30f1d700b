"""`pushreduce check-cluster` without a cluster: each fault in the hosts' answers gives one line and one mark."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pushreduce.communication.runtime import consistency, host_facts
from pushreduce.research.cluster.check import findings, trial
from pushreduce.research.cluster.check.answers import Answer
from pushreduce.research.cluster.check.trial import Outcome
from pushreduce.research.cluster.hostfile import Host

NUM_HOSTS = 4
NAMES = [f"node{index}" for index in range(NUM_HOSTS)]


def answer(index: int, **other: object) -> Answer:
    facts = {
        "machine": [NAMES[index], "boot"],
        "versions": {"torch": "2.14.1", "MPI": "MPICH Version: 5.0.2"},
        "code": {"pushreduce/a.py": "1", "pushreduce/b.py": "2"},
        "free_bytes": {".": 1 << 40, "/tmp": 1 << 40, "/dev/shm": 1 << 34},
        "gpus": ["H200"] * 8,
    }
    return Answer(Host(NAMES[index], 8, index + 1), "", facts | other, 0.002 * index)


def links(rates: list[float]) -> list[tuple[int, int, float, float]]:
    """Returns an outcome with links between neighbours on a ring, each as fast as the slower of its ends."""
    size = len(rates)
    return [
        (first, (first + 1) % size, 1e-4, min(rates[first], rates[(first + 1) % size]))
        for first in range(size)
    ]


ALL_DONE = Outcome({"MPI": [8] * 4, "Horovod": True, "links": links([1e9] * 4), "windows": True}, "")


def rows(answers: list[Answer], outcome: Outcome, problems: list[findings.Problem]) -> list[str]:
    tried = [index for index, each in enumerate(answers) if not each.problem]
    return findings.table(answers, outcome, tried, problems).splitlines()


def test_a_sound_cluster_has_no_mark_and_no_dash() -> None:
    answers = [answer(index) for index in range(NUM_HOSTS)]
    problems = findings.about_hosts(answers) + findings.about_trial(ALL_DONE, range(NUM_HOSTS), answers)
    assert problems == []
    titles, *hosts = rows(answers, ALL_DONE, problems)
    assert [host.split()[0] for host in hosts] == NAMES
    assert not any(mark in " ".join(hosts).split() for mark in ("WRONG", "!", "-"))
    assert len(titles) < 150, "one line of a terminal"


FAULTS = {
    "versions": (
        {"versions": {"torch": "2.13.0", "MPI": "MPICH Version: 5.0.2"}},
        "torch is 2.13.0 on node2, but 2.14",
    ),
    "code": (
        {"code": {"pushreduce/a.py": "1", "pushreduce/b.py": "3"}},
        "pushreduce/b.py differs on node2",
    ),
    "/dev/shm": ({"free_bytes": {"/dev/shm": 64 << 20}}, "node2 has 0.1 GB left in /dev/shm"),
    ".": ({"free_bytes": {".": 0}}, "node2 has 0.0 GB left in this directory"),
    "GPUs": ({"gpus": []}, "node2 has 0 GPUs, most have 8"),
    "ssh": ({"machine": ["node1", "boot"]}, "node2 is the same machine as node1"),
}


@pytest.mark.parametrize("column", FAULTS)
def test_a_fault_of_one_host_is_one_line_and_one_mark(column: str) -> None:
    other, text = FAULTS[column]
    answers = [answer(index, **(other if index == 2 else {})) for index in range(NUM_HOSTS)]
    (problem,) = findings.about_hosts(answers)
    assert (problem.column, problem.hosts) == (column, {2})
    assert problem.text.startswith(text)
    marked = [
        index
        for index, row in enumerate(rows(answers, ALL_DONE, [problem]))
        if {"WRONG", "!"} & set(row.split())
    ]
    assert marked == [1 + 2]


def test_a_clock_and_a_host_that_does_not_answer() -> None:
    answers = [answer(index) for index in range(NUM_HOSTS)]
    answers[1] = replace(answers[1], seconds_ahead=-300.0)
    answers[3] = Answer(Host("node3", 8, 4), "host node3 (line 4): port 22 does not answer")
    ssh, clock = findings.about_hosts(answers)
    assert (ssh.hosts, ssh.text) == ({3}, answers[3].problem)
    assert (clock.hosts, clock.column) == ({1}, "clock")
    assert clock.text.startswith("the clock of node1 is 300 s behind: synchronise it with NTP")


@given(
    st.integers(3, 9).flatmap(lambda size: st.tuples(st.just(size), st.integers(0, size - 1))),
    st.floats(1e6, 4e8),
)
def test_the_slow_host_of_a_ring_is_named(place: tuple[int, int], rate: float) -> None:
    size, slow = place
    rates = [rate if index == slow else 1e9 for index in range(size)]
    answers = [replace(answer(0), host=Host(f"node{index}", 1, index + 1)) for index in range(size)]
    (problem,) = findings.about_trial(Outcome({"links": links(rates)}, ""), range(size), answers)
    assert (problem.column, problem.hosts) == ("bandwidth", {slow})


def test_a_failure_of_the_trial_job_names_the_host() -> None:
    output = 'check_cluster: {"MPI": [8, 8]}\nerror: Horovod cannot be loaded (no libnccl); run x (seen on rank 1)\n'
    outcome = trial.read(output, hangs=False)
    (problem,) = findings.about_trial(outcome, [0, 2], [answer(index) for index in range(NUM_HOSTS)])
    assert (problem.column, problem.hosts) == ("Horovod", {0, 2})
    assert problem.text == "Horovod: Horovod cannot be loaded (no libnccl); run x (seen on node2)"
    assert "open all TCP ports" in trial.read("", hangs=True).error


VALUES = st.lists(st.sampled_from("abc"), min_size=1, max_size=12)


@given(VALUES, VALUES)
def test_ranks_differ_exactly_where_their_facts_do(versions: list[str], code: list[str]) -> None:
    size = min(len(versions), len(code))
    facts = [{"versions": {"torch": versions[rank]}, "code": {"a.py": code[rank]}} for rank in range(size)]
    hosts = [f"node{rank // 2}" for rank in range(size)]
    found = {each.kind: each for each in consistency.mismatches(facts, hosts)}
    assert set(found) == {
        kind for kind, values in (("versions", versions), ("code", code)) if len(set(values[:size])) > 1
    }
    assert bool(found) == (len(set(map(consistency.fingerprint, facts))) > 1)
    for kind, values in (("versions", versions), ("code", code)):
        if kind in found:
            usual = {values[rank] for rank in range(size) if rank not in found[kind].ranks}
            assert len(usual) == 1, "all other hosts give the same answer"
            assert not usual & {values[rank] for rank in found[kind].ranks}


def test_hosts_are_named_and_few_of_many() -> None:
    facts = [{"settings": {"--seed": str(rank // 2)}} for rank in range(20)]
    (several,) = consistency.mismatches(facts, [f"node{rank // 2}" for rank in range(20)])
    assert several.text.startswith(
        "--seed is 0 on node0 but 1 on node1, 2 on node2, 3 on node3 and 6 more: give all"
    )
    (within,) = consistency.mismatches(facts[1:3], ["node0", "node0"])
    assert within.text.startswith("--seed is 0 on rank 0 of node0 but 1 on rank 1 of node0")


def test_a_file_that_only_some_have_is_no_difference() -> None:
    assert (
        consistency.mismatches([{"code": {"a.py": "1", "left.py": "2"}}, {"code": {"a.py": "1"}}], ["a", "b"])
        == []
    )


def test_an_open_editor_is_no_difference(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Emacs marks a file that it edits with a dangling symbolic link."""
    monkeypatch.setattr(host_facts, "_package", lambda name: tmp_path)
    (tmp_path / "loop.py").touch()
    (tmp_path / ".#loop.py").symlink_to("somebody@somewhere.1")
    assert list(host_facts.code()) == ["pushreduce/loop.py"]
