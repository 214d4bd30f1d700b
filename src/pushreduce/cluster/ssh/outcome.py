"""What the last reports of a job's agents mean: whether it is over, where its results are, and how it has ended."""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.cluster.ssh.host import Host
from pushreduce.cluster.ssh.messages import Report


def has_finished(report: Report) -> bool:
    """Returns whether a host's script has run to its end."""
    return report.phase == "finished"


def has_failed(reports: Sequence[Report]) -> bool:
    """Returns whether an error ends the whole job. One host's own does so until the job has begun."""
    has_begun = any(each.num_rounds for each in reports)
    return any(each.phase == "failed" or (each.error and not has_begun) for each in reports)


def host_with_results(hosts: Sequence[Host]) -> Host:
    """Returns the host whose files are the job's results.

    That is the one with rank 0, since some scripts save there alone. Several may have had that rank in turn, or at the
    same time during a partition.
    """
    latest_first = sorted(hosts, key=lambda each: -each.report.num_rounds)
    with_rank_0 = [each for each in latest_first if each.report.is_first and each.report.num_rounds]
    if finished := [each for each in with_rank_0 if has_finished(each.report)]:
        return min(finished, key=lambda each: each.report.is_apart)
    return (with_rank_0 or latest_first)[0]
