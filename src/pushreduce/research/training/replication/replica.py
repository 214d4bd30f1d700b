"""One rank's access to the copies of a run on all disks."""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from pushreduce.communication.interface.agreement import AgreedError, agree
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.file_exchange import FileExchange
from pushreduce.research.training.checkpointing.draft import CONSENSUS
from pushreduce.research.training.replication.disks import Disks
from pushreduce.research.training.replication.records import Records
from pushreduce.research.training.replication.recovery import read_parts
from pushreduce.research.training.replication.run_identity import RunIdentity, identity_of_held_run


class Replica:
    """Connects the leaders of the disks. The constructor is collective.

    Args:
        directory: This rank's run directory.
        identity: The run's identity for this start.
        common_names: See `Records`.
    """

    def __init__(
        self,
        directory: Path,
        communicator: Communicator,
        disks: Disks,
        identity: RunIdentity,
        common_names: Collection[str],
    ) -> None:
        self.directory = directory
        self.communicator = communicator
        self.disks = disks
        self.identity = identity
        self.exchange: FileExchange | None = None
        if disks.are_several:
            channel = communicator.open_byte_channel()
            if communicator.rank in disks.leaders:
                self.exchange = FileExchange(channel, directory)
        self.cancelled = self.exchange.cancelled if self.exchange else threading.Event()
        """The event that stops the copying of a checkpoint when it is set."""
        self.records = Records(directory, communicator, disks, self.exchange, common_names)

    def join(self, checkpoints: Path, *, is_resumed: bool) -> None:
        """Marks every disk as holding this run, and brings its records up to date. It is collective.

        Raises:
            AgreedError: A file cannot be read or written.
        """
        try:
            self._join(checkpoints, is_resumed)
        except AgreedError:
            self.close()
            raise

    def _join(self, checkpoints: Path, is_resumed: bool) -> None:
        is_leader = self.communicator.rank in self.disks.leaders

        def survey() -> tuple[tuple[int, int, int], bool] | None:
            """Returns how recent this disk's copy is, and whether it has a checkpoint that the run could resume from.

            A copy is as recent as its newest checkpoint, and then as the last start that the disk took part in.
            """
            if not is_leader or (held := identity_of_held_run(self.directory)) is None:
                return None
            parts = read_parts(checkpoints)
            # A checkpoint whose manifest has not arrived yet belongs to that last start.
            orders = [
                (held.generation, part.number) if part.generation is None else part.order for part in parts
            ]
            return (*max(orders, default=(0, 0)), held.generation), any(
                CONSENSUS in part.seals for part in parts
            )

        def mark(generation: int) -> None:
            if is_leader:
                replace(self.identity, generation=generation).write(self.directory)

        if is_resumed and self.identity.is_replicated:
            of_ranks = agree(self.communicator, survey)
            if any(replica[1] for replica in of_ranks if replica):
                self.identity = replace(self.identity, has_checkpoints=True)
            own = of_ranks[self.communicator.rank]
            recency = own[0] if own else None
            # A disk must name its run before it gets any file, but it counts as up to date only when it has them all.
            agree(self.communicator, lambda: mark(recency[2] if recency else 0))
            self.records.recover(recency)
        agree(self.communicator, lambda: mark(self.identity.generation))

    def update_records(self) -> None:
        """Copies the new parts of all records while training waits. It is collective, and raises AgreedError."""
        self.communicator.barrier()  # All ranks must have written their records.
        with self.urgency(True):
            agree(self.communicator, self.records.update)

    @contextmanager
    def urgency(self, is_urgent: bool) -> Iterator[None]:
        """Lets transfers use the whole link during the block. Afterwards, they leave room for training."""
        if self.exchange is not None:
            self.exchange.is_urgent = is_urgent
        try:
            yield
        finally:
            if self.exchange is not None:
                self.exchange.is_urgent = False

    def close(self) -> None:
        """Stops serving files. It is not collective."""
        if self.exchange is not None:
            self.exchange.close()
