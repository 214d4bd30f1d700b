"""Checks a cluster, and reports its problems, each in one line with a remedy, and a table of its hosts."""

from __future__ import annotations

import re
import shlex
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from pushreduce.communication.runtime import consistency
from pushreduce.research.cluster import launch
from pushreduce.research.cluster.check import trial
from pushreduce.research.cluster.check.answers import Answer, ask
from pushreduce.research.cluster.check.trial import PARTS, Outcome
from pushreduce.settings.tables import text_table

_MAX_CLOCK_DIFFERENCE_SECONDS = 1.0
"""The largest offset between the hosts' clocks that is not reported.

With a larger offset, the logs of the hosts are out of order. NTP keeps it within milliseconds.
"""
_LEAST_FREE = {
    ".": (1 << 30, "checkpoints need more; remove old runs, or start from another directory"),
    "/tmp": (100 << 20, "MPI needs more; remove old files"),
    "/dev/shm": (256 << 20, "ranks exchange their messages there; enlarge it (docker run --shm-size 8g)"),
}
_SLOW_LINK = 0.5
"""A link counts as slow below this fraction of the median bandwidth."""


def report_on_hosts(hostfile: Path) -> bool:
    """Prints a table of the hosts and a list of their problems. Returns whether there are no problems."""
    hosts = launch.read_hosts(hostfile, None)
    say(f"querying {len(hosts)} hosts")
    answers = ask(hosts)
    problems = about_hosts(answers)
    unfit = frozenset[int]().union(*(problem.hosts for problem in problems))
    fit = [index for index in range(len(hosts)) if index not in unfit]
    outcome = trial.Outcome({}, "")
    if len(fit) > 1 or len(hosts) == 1 == len(fit):
        say(f"starting a rank on each of {len(fit)} hosts")
        outcome = trial.run([hosts[index] for index in fit])
        problems += about_trial(outcome, fit, answers)
    else:
        fit = []
    if versions := versions_of(answers):
        print(f"{versions}\n")
    print(table(answers, outcome, fit, problems))
    if not problems:
        command = f"pushreduce launch --hostfile {shlex.quote(str(hostfile))} pushreduce train"
        print(f"\nall checks passed; to train, run: {command}")
        return True
    print(f"\nproblems to fix before checking again ({len(problems)}):")
    for problem in problems:
        print(f"- {problem.text}")
    return False


def say(text: str) -> None:
    """Prints a line of progress to standard error."""
    print(text, file=sys.stderr, flush=True)


@dataclass(frozen=True)
class Problem:
    """A problem that the user has to fix."""

    column: str
    """The column of the table in which it is marked."""
    hosts: frozenset[int]
    """The affected hosts, as indices of the table's rows."""
    text: str


def about_hosts(answers: Sequence[Answer]) -> list[Problem]:
    """Returns the problems that the hosts' own answers show."""
    problems = [
        Problem("ssh", frozenset([index]), answer.problem)
        for index, answer in enumerate(answers)
        if answer.problem
    ]
    there = [index for index, answer in enumerate(answers) if not answer.problem]
    if not there:
        return problems
    names = [answers[index].host.name for index in there]
    facts = [answers[index].facts for index in there]
    machines: dict[tuple[str, ...], str] = {}
    for index, name, host_facts in zip(there, names, facts, strict=True):
        first = machines.setdefault(tuple(host_facts["machine"]), name)
        if first != name:
            text = f"{name} is the same machine as {first}: name it once, with all its slots"
            problems.append(Problem("ssh", frozenset([index]), text))
    mismatches = consistency.mismatches(
        [{kind: host_facts[kind] for kind in ("versions", "code")} for host_facts in facts], names
    )
    ahead = [answers[index].seconds_ahead for index in there]
    if wrong_clock := consistency.wrong_clock(ahead, names, _MAX_CLOCK_DIFFERENCE_SECONDS):
        mismatches.append(wrong_clock)
    for mismatch in mismatches:
        problems.append(
            Problem(mismatch.kind, frozenset(there[rank] for rank in mismatch.ranks), mismatch.text)
        )
    usual_gpus, _ = Counter(len(host_facts["gpus"]) for host_facts in facts).most_common(1)[0]
    for index, name, host_facts in zip(there, names, facts, strict=True):
        for place, free in host_facts["free_bytes"].items():
            least, remedy = _LEAST_FREE[place]
            if free < least:
                where = "this directory" if place == "." else place
                text = f"{name} has {_size(free)} left in {where}: {remedy}"
                problems.append(Problem(place, frozenset([index]), text))
        if bool(host_facts["gpus"]) != bool(usual_gpus):
            text = (
                f"{name} has {len(host_facts['gpus'])} GPUs, most have {usual_gpus}, and all ranks need the same "
                "kind of device: check nvidia-smi there, or leave it out"
            )
            problems.append(Problem("GPUs", frozenset([index]), text))
    return problems


def about_trial(outcome: Outcome, tried: Sequence[int], answers: Sequence[Answer]) -> list[Problem]:
    """Returns the problems that the trial job shows. `tried` holds the indices of its hosts, in rank order."""
    problems = []
    names = [answers[index].host.name for index in tried]
    has_rank_each = len(tried) > 1
    if outcome.error:
        column = next(part for part in PARTS if part not in outcome.results)
        text = outcome.error
        if has_rank_each:
            text = re.sub(r"\brank (\d+)\b", lambda found: names[int(found[1])], text)
        problems.append(Problem(column, frozenset(tried), f"{column}: {text}"))
    if has_rank_each:
        for index, name, seen in zip(tried, names, outcome.results.get("MPI", []), strict=False):
            if seen < (listed := len(answers[index].facts["gpus"])):
                text = f"torch sees {seen} of {listed} GPUs of {name}: install a torch that matches the driver there"
                problems.append(Problem("GPUs", frozenset([index]), text))
    rates = {index: rate for index, (_, rate) in links_of(outcome, tried).items()}
    if len(rates) > 2:  # Two hosts share one link, so neither can be blamed.
        usual = median(rates.values())
        for index, rate in rates.items():
            if rate < _SLOW_LINK * usual:
                text = (
                    f"{answers[index].host.name} sends and receives {_rate(rate)}, the others {_rate(usual)}: look at "
                    "its cable, its port and `ethtool`"
                )
                problems.append(Problem("bandwidth", frozenset([index]), text))
    return problems


def versions_of(answers: Sequence[Answer]) -> str:
    """Returns the versions of the first host that answered. `about_hosts` reports hosts that differ."""
    versions: dict[str, str] = next(
        (answer.facts["versions"] for answer in answers if not answer.problem), {}
    )
    named = [f"{name} {version}" for name, version in versions.items() if name not in ("MPI", "pushreduce")]
    return ", ".join([*named, versions["MPI"]] if versions else [])


def links_of(outcome: Outcome, tried: Sequence[int]) -> dict[int, tuple[float, float]]:
    """Returns each host's best latency (seconds) and bandwidth (bit/s). Only a slow host has no fast link at all."""
    found: dict[int, tuple[float, float]] = {}
    if len(tried) > 1:
        for first, second, latency, rate in outcome.results.get("links", []):
            for index in (tried[first], tried[second]):
                best = found.get(index, (latency, rate))
                found[index] = (min(best[0], latency), max(best[1], rate))
    return found


def table(
    answers: Sequence[Answer], outcome: Outcome, tried: Sequence[int], problems: Iterable[Problem]
) -> str:
    """Returns a table with one row per host. Problems are marked, and a check that could not run shows a dash."""
    wrong = {(problem.column, index) for problem in problems for index in problem.hosts}
    links = links_of(outcome, tried)
    ahead = median([answer.seconds_ahead for answer in answers if not answer.problem] or [0.0])
    rows = []
    for index, answer in enumerate(answers):
        row = {"host": answer.host.name, "ssh": "ok"}
        if not answer.problem:
            gpus = answer.facts["gpus"]
            row |= {
                "versions": "ok",
                "code": "ok",
                "clock": f"{answer.seconds_ahead - ahead:+.3f} s",
                "GPUs": f"{len(gpus)} {gpus[0]}" if gpus else "none",
                **{place: _size(free) for place, free in answer.facts["free_bytes"].items()},
            }
        if index in tried:
            row |= {part: "ok" for part in ("MPI", "Horovod", "windows") if part in outcome.results}
        if index in links:
            row |= {"latency": f"{1e3 * links[index][0]:.2f} ms", "bandwidth": _rate(links[index][1])}
        for column in _COLUMNS:
            if (column, index) in wrong:
                value = row.get(column, "ok")
                row[column] = "WRONG" if value == "ok" else f"{value} !"
        rows.append([row.get(column, "-") for column in _COLUMNS])
    titles = [_place(column) if column in _LEAST_FREE else column for column in _COLUMNS]
    return text_table([titles, *rows], justify="left")


_COLUMNS = [
    *("host", "ssh", "versions", "code", "clock", "GPUs", *_LEAST_FREE),
    *("MPI", "Horovod", "windows", "latency", "bandwidth"),
]


def _place(place: str) -> str:
    return "free here" if place == "." else place


def _size(num_bytes: float) -> str:
    return f"{num_bytes / 1e9:.0f} GB" if num_bytes >= 1e10 else f"{num_bytes / 1e9:.1f} GB"


def _rate(bits_per_second: float) -> str:
    if bits_per_second >= 1e9:
        return f"{bits_per_second / 1e9:.1f} Gbit/s"
    return f"{bits_per_second / 1e6:.3g} Mbit/s"
