"""Opens the data on all ranks and checks that every host has the same copy.

Each rank computes the partition for itself. If the copies differed, ranks would train on overlapping samples, give one
label or token different meanings, or disagree about the length of an epoch.
"""

from __future__ import annotations

import logging
import socket
from collections import Counter
from collections.abc import Callable, Sequence

from pushreduce.communication.interface.agreement import AgreedError, agree, build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.comparison import Facts, Rule, find_differences
from pushreduce.settings.error_text import explain_missing_extras, in_one_line, without_breaks
from pushreduce.workloads.interface import Workload

logger = logging.getLogger(__name__)

_REMEDY = "give every host a complete copy of the same data, and check its --data-dir"


def open_same_data(
    communicator: Communicator, build: Callable[[], Workload], *, allows_unused: bool = False
) -> Workload:
    """Returns this rank's result of `build()`. Rank 0 logs the warnings about the data. It is collective.

    Raises:
        AgreedError: on all ranks, if a rank cannot open the data, has other data than another, or would leave out a
            part of it without `allows_unused`.
    """
    hosts = communicator.allgather(socket.gethostname())

    def build_and_describe() -> tuple[Workload, dict[str, int | str]]:
        try:
            with explain_missing_extras():
                workload = build()
            if workload.unused_data and not allows_unused:
                raise ValueError(f"{workload.unused_data[0]}. To train without that, add --allow-unused-data")
            return workload, workload.describe_data()
        except (ValueError, OSError) as error:
            if communicator.rank == 0 and len(set(hosts)) == 1:
                raise
            raise ValueError(
                f"rank {communicator.rank} on {hosts[communicator.rank]}: {in_one_line(error)}"
            ) from error

    workload, own = build_on_all(communicator, build_and_describe)
    table = communicator.allgather({f"the {subject}": str(value) for subject, value in own.items()})
    _refuse_differences(table, hosts, Rule("*", _REMEDY))
    if len(set(hosts)) > 1:
        _compare_samples(communicator, workload, hosts)
    warnings = communicator.allgather([*workload.unused_data, *workload.data_warnings])
    if communicator.rank == 0:
        for warning in dict.fromkeys(warning for of_rank in warnings for warning in of_rank):
            logger.warning("%s", without_breaks(warning))
    return workload


def _compare_samples(communicator: Communicator, workload: Workload, hosts: list[str]) -> None:
    """Raises AgreedError if two hosts differ in a sample. The ranks of a host divide the reading of its copy."""
    own_host = hosts[communicator.rank]
    part = hosts[: communicator.rank].count(own_host)
    checksums = agree(communicator, lambda: workload.checksum_of_part(part, hosts.count(own_host)))
    totals = Counter[str]()
    for host, checksum in zip(hosts, checksums, strict=True):
        totals[host] += checksum
    name = f"the checksum of all {workload.sample_noun}"
    table = [{name: str(totals[host])} for host in hosts]
    _refuse_differences(table, hosts, Rule("*", _REMEDY, shows_values=False))


def _refuse_differences(table: Sequence[Facts], hosts: list[str], rule: Rule) -> None:
    if found := find_differences(table, hosts, [rule]):
        raise AgreedError(f"the ranks have different data, because {found[0].text}")
