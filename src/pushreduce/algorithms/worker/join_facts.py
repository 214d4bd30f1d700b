"""What the training loop and its reports know about a job with `join`.

These are outside `membership`, so that a job of fixed hosts does not import that package. They need no torch.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Literal, NamedTuple

State = Literal["lost", "joining", "paused", "training"]
"""What a host is doing, as the user sees it."""


class Data(NamedTuple):
    """The batches that the hosts share out. They are numbered from 0 through all epochs."""

    description: str
    """A text that says what a batch's number stands for. It must be the same on all hosts."""
    end: int
    """The number of batches in the whole run."""
    first_after: Callable[[int], int]
    """Takes the samples of a state that has no ledger, and returns the number of the next batch."""
    samples_before: int = 0
    """The samples of the completed epochs, for a script that has loaded only its weights."""
    checksums: Mapping[str, str] = MappingProxyType({})
    """Named checksums of the data, which must be the same on all hosts.

    They are compared last, because any other difference between two hosts is easier to understand.
    """


class Split(NamedTuple):
    """The warning about hosts that have fallen silent for good."""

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


def memory_model_sizes(num_fragments: int) -> float:
    """Returns the host memory that `join` needs, in multiples of the model's size.

    It holds the shared weights, the outer momentum, three fragments, and the rounds that a paused host has yet to
    follow.
    """
    return 2.5 + 3 / num_fragments
