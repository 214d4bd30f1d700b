"""Runs the checks of a cluster in order, and prints the result."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

from pushreduce.cluster import launch
from pushreduce.cluster.check import findings, trial
from pushreduce.cluster.check.answers import ask


def report_on_hosts(hostfile: Path) -> bool:
    """Prints a table of the hosts and a list of their problems. Returns whether there are no problems."""
    hosts = launch.read_hosts(hostfile, None)
    say(f"querying {len(hosts)} hosts")
    answers = ask(hosts)
    problems = findings.about_hosts(answers)
    unfit = frozenset[int]().union(*(problem.hosts for problem in problems))
    fit = [index for index in range(len(hosts)) if index not in unfit]
    outcome = trial.Outcome({}, "")
    if len(fit) > 1 or len(hosts) == 1 == len(fit):
        say(f"starting a rank on each of {len(fit)} hosts")
        outcome = trial.run([hosts[index] for index in fit])
        problems += findings.about_trial(outcome, fit, answers)
    else:
        fit = []
    if versions := findings.versions_of(answers):
        print(f"{versions}\n")
    print(findings.table(answers, outcome, fit, problems))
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
