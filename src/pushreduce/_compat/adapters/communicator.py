"""The base class `Communicator` of commit fa42fe1, which had fewer abstract methods."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from typing import Any, NoReturn

import torch

from pushreduce.communication.interface import communicator


class Communicator(communicator.Communicator):
    """The base class for communicators that serve SGD-AR, LASGD and SGP. All communicators count as instances."""

    @classmethod
    def __subclasshook__(cls, other: type) -> Any:
        is_current = cls is Communicator and communicator.Communicator in other.__mro__
        return True if is_current else NotImplemented

    @abstractmethod
    def broadcast(self, buffer: torch.Tensor, name: str, root: int = 0) -> None:
        """Overwrites `buffer` on every rank with that of `root`."""

    def at_end(self, left_undone: Callable[[], str]) -> None:
        """Does nothing, because such a communicator does not detect ranks that exit early."""

    def average_rounded_async(self, buffer: torch.Tensor, name: str, dtype: torch.dtype) -> NoReturn:
        raise ValueError(
            f"{type(self).__name__} cannot average in {dtype}: implement average_rounded_async, or leave "
            "wire_dtype at full"
        )

    def open_vectors(self, own: torch.Tensor) -> NoReturn:
        raise ValueError(
            f"{type(self).__name__} has no locked vectors: implement open_vectors, or choose another algorithm"
        )
