"""The parameters of a cluster, from which simulated runs and `pushreduce plan` compute their times.

This module defines their names, units, ranges and YAML format, and the closed-form time of an all-reduce on idle links.
`pushreduce calibrate` measures the parameters, `network.py` models concurrent transfers, and each algorithm's
`cost_model.py` models its steps. The module needs neither torch nor MPI.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

import numpy as np

from pushreduce.communication.interface.averages import RING_THRESHOLD_BYTES, SEGMENT_BYTES
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.settings.file import MissingKeysError, UnreadableFileError, load_dataclass, to_yaml
from pushreduce.settings.section import SettingsError

_BITS = 8
_BYTES_PER_ELEMENT = 4
HALF_WIDTH_95 = 1.96
"""The half-width of a normal distribution's 95 % interval, in standard deviations."""


@dataclass(frozen=True)
class Uncertainty:
    """The relative half-width of the 95 % interval of each calibrated parameter. It is 0 for an exact value."""

    link_bits_per_second: float = 0.0
    latency_seconds: float = 0.0
    average_overhead_seconds: float = 0.0
    average_overhead_seconds_per_doubling: float = 0.0
    average_seconds_per_byte: float = 0.0
    put_overhead_seconds: float = 0.0
    put_seconds_per_byte: float = 0.0
    in_host_latency_seconds: float = 0.0
    in_host_seconds_per_byte: float = 0.0
    step_seconds: float = 0.0
    step_jitter: float = 0.0

    def __post_init__(self) -> None:
        for item in fields(self):
            if not 0.0 <= getattr(self, item.name) < 10.0:
                raise ValueError(
                    f"relative_uncertainty.{item.name} is {getattr(self, item.name)}: give a number from 0 to 10"
                )


@dataclass(frozen=True)
class ClusterModel:
    """Hosts on a non-blocking switch, each with one full-duplex link, and the costs of software and computation on
    them.

    Ranks are assigned to hosts in blocks of `ranks_per_host`.

    Raises:
        ValueError: if a parameter is out of range.
    """

    num_hosts: int
    link_bits_per_second: float
    """The bandwidth of each host's link in each direction, as seen by MPI (payload only, without headers)."""
    latency_seconds: float
    """The one-way time of a small message between two hosts."""
    step_seconds: float
    """The mean compute time of a step: forward pass, backward pass and local update."""
    ranks_per_host: int = 1
    ring_from_bytes: int = RING_THRESHOLD_BYTES
    """All-reduces between hosts use a ring from this size on. Smaller ones use recursive halving and doubling."""
    segment_bytes: int = SEGMENT_BYTES
    """Larger all-reduces are split into segments of this size, which are sent one after another."""
    average_overhead_seconds: float = 0.0
    """The fixed cost of an all-reduce in addition to its messages (Horovod's cycle and negotiation)."""
    average_overhead_seconds_per_doubling: float = 0.0
    """A further overhead of an all-reduce, which is multiplied by log2 of the number of ranks."""
    average_seconds_per_byte: float = 0.0
    """The cost of an all-reduce's copies and sums, in addition to the time on the links."""
    put_overhead_seconds: float = 0.0
    """The fixed cost of a put (MPI calls and the helper thread's polling). It is charged before the transfer."""
    put_seconds_per_byte: float = 0.0
    """The cost of a put's copies, in addition to the time on the links."""
    in_host_latency_seconds: float = 0.0
    """The time of a barrier between the ranks of a host."""
    in_host_seconds_per_byte: float = 0.0
    """The cost of summing or copying in a host's shared memory, per byte of one rank's buffer."""
    averages_hosts_first: bool = True
    """Whether all-reduces are hierarchical: first within each host, and then between one rank per host.

    MPICH works this way, and NCCL's rings also use each host's link only once. If it is False, all ranks take part at
    once.
    """
    step_jitter: float = 0.0
    """The standard deviation of the lognormal step time, relative to its mean."""
    rank_slowness: tuple[float, ...] | None = None
    """One factor per rank on the step time, like --emulated-rank-slowness. By default, all factors are 1."""
    relative_uncertainty: Uncertainty = field(default_factory=Uncertainty)

    def __post_init__(self) -> None:
        for name in ("num_hosts", "ranks_per_host", "ring_from_bytes", "segment_bytes"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} is {getattr(self, name)}: it must be at least 1")
        for item in fields(Uncertainty):
            lowest_included = item.name != "link_bits_per_second"
            value = getattr(self, item.name)
            if not (value >= 0.0 if lowest_included else value > 0.0) or math.isinf(value):
                raise ValueError(
                    f"{item.name} is {value}: it must be {'at least' if lowest_included else 'above'} 0 and finite"
                )
        slowness = self.rank_slowness
        if slowness is not None:
            if len(slowness) != self.num_ranks:
                raise ValueError(
                    f"rank_slowness has {len(slowness)} numbers and there are {self.num_ranks} ranks: give one per "
                    "rank"
                )
            if not all(0.0 < factor < math.inf for factor in slowness):
                raise ValueError(f"rank_slowness is {slowness}: all its numbers must be above 0")

    @property
    def num_ranks(self) -> int:
        """The number of ranks in the whole cluster."""
        return self.num_hosts * self.ranks_per_host

    def host_of(self, rank: int) -> int:
        """Returns the index of the host that runs `rank`."""
        return rank // self.ranks_per_host

    def leaders(self) -> ClusterModel:
        """Returns the cluster as the hosts' leaders see it, with one rank per host."""
        return replace(self, ranks_per_host=1, rank_slowness=None)

    def average_seconds(self, num_bytes: int, num_ranks: int, *, is_rounded: bool = False) -> float:
        """Returns the time of an all-reduce of `num_bytes` over the first `num_ranks` ranks, on otherwise idle links.

        The time counts from the entry of the last rank. Each segment in turn uses the algorithm that MPICH would choose
        (see `mpi_settings.ring_table`):

        - From `ring_from_bytes` on, a ring sends 2 (n - 1) consecutive messages, each of 1/n of the segment.
        - Below that, a reduce-scatter by recursive halving and an all-gather by recursive doubling send 2 log2 n
          messages, which total 2 (n - 1)/n of the segment.
        - With fewer elements than ranks, recursive doubling sends log2 n messages of the whole segment.

        The last two need two more whole-segment messages if n is not a power of two. In a ring, one rank per host uses
        the link. In the other algorithms, all ranks of a host share it, except for messages within the host.

        With `averages_hosts_first`, n is the number of hosts, and the all-reduce within a host is added. With
        `is_rounded`, half of `num_bytes` is sent in two stages (see `Communicator.average_rounded_async`), and each
        stage counts as half an all-reduce.
        """
        if num_ranks == 1:
            return 0.0
        if is_rounded:
            return 2 * self.average_seconds(num_bytes // 4, num_ranks)
        return self.negotiation_seconds(num_ranks) + self.average_message_seconds(num_bytes, num_ranks)

    def negotiation_seconds(self, num_ranks: int) -> float:
        """Returns the time from the last rank posting one or more all-reduces until Horovod starts the first."""
        return self.average_overhead_seconds + self.average_overhead_seconds_per_doubling * math.log2(
            num_ranks
        )

    def average_message_seconds(self, num_bytes: int, num_ranks: int) -> float:
        """Returns `average_seconds` without negotiation, as for an all-reduce that is negotiated with another one."""
        if num_ranks <= self.ranks_per_host:
            return self.in_host_average_seconds(num_bytes)
        if self.averages_hosts_first and self.ranks_per_host > 1:
            num_hosts = self.host_of(num_ranks - 1) + 1
            return self.in_host_average_seconds(num_bytes) + self.leaders().average_message_seconds(
                num_bytes, num_hosts
            )
        seconds = self.average_seconds_per_byte * num_bytes
        num_full, rest = divmod(num_bytes, self.segment_bytes)
        if num_full:
            seconds += num_full * self._segment_seconds(self.segment_bytes, num_ranks)
        return seconds + (self._segment_seconds(rest, num_ranks) if rest or not num_full else 0.0)

    def _segment_seconds(self, num_bytes: int, num_ranks: int) -> float:
        latency, seconds_per_byte = self.latency_seconds, _BITS / self.link_bits_per_second
        if num_bytes >= self.ring_from_bytes:
            return 2 * (num_ranks - 1) * (latency + num_bytes / num_ranks * seconds_per_byte)
        num_doublings = num_ranks.bit_length() - 1
        power = 1 << num_doublings  # Ranks beyond this power of two go through a partner.
        num_between_hosts = max(0, num_doublings - (self.ranks_per_host.bit_length() - 1))
        sharing = min(self.ranks_per_host, power) * seconds_per_byte
        seconds = 2 * (latency + num_bytes * sharing) if power < num_ranks else 0.0
        if num_bytes <= _BYTES_PER_ELEMENT * power:
            return seconds + num_between_hosts * (latency + num_bytes * sharing)
        # Only the smallest parts cross between hosts: the last of the halving and the first of the doubling.
        share = (2**num_between_hosts - 1) / power
        return seconds + 2 * (num_between_hosts * latency + num_bytes * share * sharing)

    def message_seconds(self, num_bytes: int) -> float:
        """Returns the one-way time of a message between two hosts, on otherwise idle links."""
        return self.latency_seconds + num_bytes * _BITS / self.link_bits_per_second

    def put_seconds(self, num_bytes: int) -> float:
        """Returns the time from sending a mailbox message until its receiver sees it, on otherwise idle links.

        A counter follows the message to publish it, which adds one latency.
        """
        return self.hand_over_seconds(num_bytes) + self.message_seconds(num_bytes) + self.latency_seconds

    def hand_over_seconds(self, num_bytes: int) -> float:
        """Returns the time from sending a mailbox message until its first byte is on the link, if it uses one."""
        return self.put_overhead_seconds + num_bytes * self.put_seconds_per_byte

    def in_host_average_seconds(self, num_bytes: int) -> float:
        """Returns the time for a host's ranks to sum or copy `num_bytes` and then pass one barrier."""
        if self.ranks_per_host == 1:
            return 0.0
        return self.in_host_latency_seconds + num_bytes * self.in_host_seconds_per_byte

    def host_sum_seconds(self, num_bytes: int) -> float:
        """Returns the time of `HostGroup.sum_rows`, which sums over a host's ranks in shared memory."""
        return self.in_host_average_seconds(0) + self.in_host_average_seconds(num_bytes)

    def host_step_seconds(self, num_bytes: int) -> float:
        """Returns the overhead per step when a host is one worker with `num_bytes` of parameters.

        It is the time to sum the ranks' gradients, and the same again to copy the leader's parameters to the others.
        """
        return 2 * self.host_sum_seconds(num_bytes)

    def drawn(self, random: np.random.Generator) -> ClusterModel:
        """Returns a model with parameters sampled from their uncertainty, lognormally so that none is negative."""
        return replace(
            self,
            **{
                item.name: getattr(self, item.name)
                * math.exp(
                    math.log1p(getattr(self.relative_uncertainty, item.name))
                    / HALF_WIDTH_95
                    * random.standard_normal()
                )
                for item in fields(Uncertainty)
            },
        )


def load_cluster_model(path: Path, *, default_step_seconds: float | None = None) -> ClusterModel:
    """Reads a cluster model from a YAML file. If `default_step_seconds` is given, the file may omit `step_seconds`.

    Raises:
        SettingsError: if the file cannot be read, a key is unknown or missing, or a value has the wrong type or is out
            of range. The message is one line.
    """
    defaults = {} if default_step_seconds is None else {"step_seconds": default_step_seconds}

    def with_defaults(content: Any) -> Any:
        return defaults | (content or {}) if isinstance(content, dict | None) else content

    example = "`pushreduce plan --help` shows a minimal cluster file"
    try:
        return load_dataclass(ClusterModel, path, kind="cluster file", migrate=with_defaults)
    except UnreadableFileError as error:
        raise SettingsError(f"{error}: check the path, or write the file ({example})") from error
    except MissingKeysError as error:
        raise SettingsError(f"{error} ({example})") from error


def save_cluster_model(model: ClusterModel, path: Path) -> None:
    """Writes the file that `load_cluster_model` reads."""
    write_atomically(path, to_yaml(model).encode())
