"""Decides which processes write a trainer's files, and which one reports to trackers such as W&B.

Under `pushreduce run`, the Transformers `Trainer` of each rank sees only one process. Every one of them would
therefore write and report.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.shared_folder import first_ranks_of
from pushreduce.integrations.transformers_trainer.stages import stages_of

if TYPE_CHECKING:
    from transformers.trainer import Trainer

_LOCAL_REPORTERS = ("TensorBoardCallback", "CodeCarbonCallback")
"""The reporting callbacks that every host keeps, because they write to its own disk."""


def share(trainer: Trainer, ranks: Communicator) -> None:
    """Makes one rank write to each output folder, and one rank in the job report to trackers such as W&B.

    A rank that does not write waits in `save_model` until the files are there. This function is collective, and its
    changes outlast `train()`.
    """
    # For each rank, this is the first rank that sees the same folder. Hosts may share one over the network.
    # `made` collects the paths that are created, which only a caller that removes them again needs.
    writers = first_ranks_of(Path(trainer.args.output_dir).absolute(), ranks, made=[], refusal=_unwritable)
    if writers[ranks.rank] != ranks.rank:
        # A trainer writes files only as process 0, so its arguments get a copy of the state with another index.
        # Accelerate's own state must stay that of one process, or its loaders would wait for another's batches.
        state = trainer.args.distributed_state
        # The constructor is bypassed, because it would make the copy share its attributes with the original.
        copied_state = object.__new__(type(state))
        vars(copied_state).update(vars(state), process_index=1, local_process_index=1)
        trainer.args.distributed_state = copied_state
        # Every process saves its generators, and one that sees no others takes the name of the writer's file.
        stages_of(trainer).add("outputs", _save_rng_state=lambda *_: None)
    if len(set(writers)) < ranks.size:  # Some ranks share a folder.
        # This wraps `trainer.save_model`. The wrapper receives the original as its first argument.
        stages_of(trainer).add("outputs", save_model=_Saves(ranks, writers).save)
    for callback in list(trainer.callback_handler.callbacks):
        kind = type(callback)
        is_reporter = any(base.__module__.startswith("transformers.integrations") for base in kind.__mro__)
        # `assignment.reports` is True on the one rank that `pushreduce run` has chosen for reporting.
        if is_reporter and kind.__name__ not in _LOCAL_REPORTERS and not client().assignment.reports:
            trainer.remove_callback(callback)
            if (wandb := getattr(callback, "_wandb", None)) and wandb.run is None:
                # The script may call `wandb.log`, which needs the run that the removed callback would have started.
                wandb.init(mode="disabled")


def _unwritable(error: OSError) -> UsageError:
    return UsageError(f"the trainer's output_dir cannot be written ({error}): choose another")


class _Saves:
    """Makes a rank wait in `save_model` until its folder has been written, since the script may read the files next.

    After each save, a writer sends an empty message to the other ranks with the same folder. A writer never waits.

    Args:
        writers: For each rank, the rank that writes to its folder. With [0, 0, 2], only rank 1 waits, for rank 0.
    """

    def __init__(self, ranks: Communicator, writers: list[int]) -> None:
        self._ranks = ranks
        self._is_writer = writers[ranks.rank] == ranks.rank
        self._readers = [
            rank for rank, writer in enumerate(writers) if writer == ranks.rank and rank != writer
        ]
        """The ranks that wait for this one's saves. The list is empty unless this rank is a writer."""
        self._channel = ranks.open_byte_channel()
        self._num_awaited = 0
        """The number of this rank's saves that its writer has not confirmed. It is negative if the writer is ahead."""

    def save(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        """Wraps `save_model`. A rank that does not write waits until its folder's writer has saved."""
        original(*arguments, **keywords)
        if not self._is_writer:
            self._num_awaited += 1
            self._ranks.wait_until(self._is_saved)
        for reader in self._readers:
            self._channel.send(reader, b"")

    def _is_saved(self) -> bool:
        """Receives the writer's messages, and returns whether it has confirmed all saves so far."""
        self._num_awaited -= len(self._channel.receive())
        return self._num_awaited <= 0
