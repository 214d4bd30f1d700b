"""What the last reports of a job's agents mean: whether it is over, where its results are, and how it has ended."""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.run.ssh.host import Host
from pushreduce.run.ssh.messages import Report


def has_finished(report: Report) -> bool:
    """Returns whether a host's script has run to its end."""
    return report.phase == "finished"


def has_failed(reports: Sequence[Report]) -> bool:
    """Returns whether an error ends the whole job. One host's own does so until the job has begun."""
    has_begun = any(report.num_rounds for report in reports)
    return any(report.phase == "failed" or (report.error and not has_begun) for report in reports)


def can_resume(reports: Sequence[Report]) -> bool:
    """Returns whether the same command would continue a job that has stopped."""
    return any(report.can_resume and report.num_rounds for report in reports)


def latest_first(hosts: Sequence[Host]) -> list[Host]:
    """Returns the hosts sorted by the last round in which they took part, from the latest to the earliest."""
    return sorted(hosts, key=lambda host: -host.report.num_rounds)


def host_with_results(hosts: Sequence[Host]) -> Host:
    """Returns the host whose files are the job's results.

    That is the one with rank 0, since some scripts save there alone. Several may have had that rank in turn, or at the
    same time during a partition.
    """
    hosts = latest_first(hosts)
    with_rank_0 = [host for host in hosts if host.report.is_first and host.report.num_rounds]
    if finished := [host for host in with_rank_0 if has_finished(host.report)]:
        return min(finished, key=lambda host: host.report.is_apart)
    return (with_rank_0 or hosts)[0]
