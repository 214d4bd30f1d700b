"""Whether the hosts of a hostfile can train together, in under a minute, and what is to be repaired where.

    scripts/check_cluster hostfiles/gpu_cluster

Asks every host by ssh for its versions, this program's files, GPUs, clock and free disks. Those that are fit then run a
short job together: MPI, Horovod, one-sided windows, latency and bandwidth from host to host. Needs the activated
environment; start it on the machine, and in the directory, that training is started from. Exit code: 2 where there is
something to repair, else 0.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from pushreduce.cli.entry import BAD_INPUT, clean_exit
from pushreduce.cluster import launch
from pushreduce.cluster.check import findings, trial
from pushreduce.cluster.check.answers import ask


def main() -> int:
    """Command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("hostfile", type=Path, help="as for scripts/launch")
    with clean_exit("check_cluster"):
        return check(parser.parse_args().hostfile)


def check(hostfile: Path) -> int:
    """Prints the table and what is wrong; the exit code."""
    hosts = launch.read_hosts(hostfile, None)
    say(f"asking {len(hosts)} hosts")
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
        print(f"\nall is well: scripts/launch --hostfile {hostfile} python src/train.py")
        return 0
    print(f"\nto repair, then check again ({len(problems)}):")
    for problem in problems:
        print(f"- {problem.text}")
    return BAD_INPUT


def say(text: str) -> None:
    """What comes next, for who waits."""
    print(text, file=sys.stderr, flush=True)
