"""Leaves a trainer's files to one process on each disk, and its reports to one in the job."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.shared_folder import first_ranks_of
from pushreduce.integrations.transformers_trainer.stages import stages_of

_LOCAL_REPORTERS = ("TensorBoardCallback", "CodeCarbonCallback")


def share(trainer: Any, ranks: Communicator) -> None:
    """It is collective, and its changes outlast `train()`."""
    writers = first_ranks_of(Path(trainer.args.output_dir).absolute(), ranks, [], _unwritable)
    if writers[ranks.rank] != ranks.rank:
        # Accelerate's own state must stay that of one process, or its loaders would wait for another's batches.
        shared = trainer.args.distributed_state
        trainer.args.distributed_state = own = object.__new__(type(shared))
        vars(own).update(vars(shared), process_index=1, local_process_index=1)
    if len(set(writers)) < ranks.size:
        stages_of(trainer).add("outputs", save_model=_Saves(ranks, writers).save)
    for callback in list(trainer.callback_handler.callbacks):
        kind = type(callback)
        is_reporter = any(each.__module__.startswith("transformers.integrations") for each in kind.__mro__)
        if is_reporter and kind.__name__ not in _LOCAL_REPORTERS and not client().assignment.reports:
            trainer.remove_callback(callback)
            if (wandb := getattr(callback, "_wandb", None)) and wandb.run is None:
                wandb.init(mode="disabled")  # The script may log to the run that the callback would start.


def _unwritable(error: OSError) -> UsageError:
    return UsageError(f"the trainer's output_dir cannot be written ({error}): choose another")


class _Saves:
    """Holds a rank until its writer has saved, since the script may read the files next. A writer never waits."""

    def __init__(self, ranks: Communicator, writers: list[int]) -> None:
        self._ranks = ranks
        self._is_writer = writers[ranks.rank] == ranks.rank
        self._readers = [rank for rank, writer in enumerate(writers) if writer == ranks.rank != rank]
        self._channel = ranks.open_byte_channel()
        self._num_awaited = 0

    def save(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        original(*arguments, **keywords)
        if not self._is_writer:
            self._num_awaited += 1
            self._ranks.wait_until(self._is_saved)
        for each in self._readers:
            self._channel.send(each, b"")

    def _is_saved(self) -> bool:
        self._num_awaited -= len(self._channel.receive())
        return self._num_awaited <= 0
