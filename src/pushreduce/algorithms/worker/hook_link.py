"""What the averagers of DDP's buckets and of FSDP2's shards need from the job in which they run."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Literal

import torch

from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.compression.bit_chooser import BitChooser

REFERENCE = "DDP's"
OTHER_MODEL = "the loaded CompressionState belongs to a model with other trainable parameters: use a new one"


class HookLink:
    """The way in which a hook reaches the other ranks and the user. A job of pushreduce's overrides the methods.

    Args:
        group: The process group of the DDP wrapper, or of a shard's replicas if they have one.
        averaging: Carries the gradients.
        control: Carries small messages on other connections than the group's, so they need no order with DDP's calls.
        name: The prefix of the averages' names.
    """

    def __init__(self, group: Any, averaging: Averaging, control: Averaging, name: str = "gradients") -> None:
        self.group = group
        self.averaging = averaging
        self.control = control
        self.name = name
        self.reference = REFERENCE
        """Whose model the user is promised."""

    def timing(
        self, cause: Literal["link", "arithmetic"], device: torch.device
    ) -> AbstractContextManager[None]:
        """Returns a context for work that one machine would not have."""
        return nullcontext()

    def meet(self) -> None:
        """Runs before the first average."""

    def compare_buckets(self, buckets: Sequence[Sequence[int]]) -> None:
        """Gets the parameters of a sharded model's buckets at the end of a round. Torch trusts that they agree."""

    def count_round(self) -> None:
        """Runs when this rank has all buckets of a round, before it waits for any."""

    def wait(self, handle: Handle) -> torch.Tensor:
        """Returns the result of one of the round's averages."""
        return handle.wait()

    def announce(self, chooser: BitChooser) -> None:
        """Tells the user which model to expect, if the chooser has a new width to announce."""
        if (sentence := chooser.announcement(self.reference)) and self.control.rank == 0:
            say_above_bars(f"pushreduce: {sentence}")
