"""The warning about hosts that have fallen silent for good. A summary shows it too, so it needs no torch."""

from __future__ import annotations

from typing import NamedTuple


class Split(NamedTuple):
    num_hosts: int
    at_samples: int
    samples_since: int
    names: str = ""

    def __str__(self) -> str:
        hosts = self.names or ("a host" if self.num_hosts == 1 else f"{self.num_hosts} hosts")
        return (
            f"the job has split or lost a host: {hosts} fell silent at {self.at_samples:,} samples, and the last "
            f"{self.samples_since:,} were trained without that side. If it has kept running, it ends with another "
            "model, and none of its steps since then are in this one"
        )
