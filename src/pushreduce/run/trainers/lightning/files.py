"""Decides which processes write Lightning's checkpoints and logs, and makes them prepare their data in turn.

Each host gets its own files. Where several processes see the same folder, only the first writes. Only one process in
the job reports to trackers such as MLflow.

Every process runs Lightning's `prepare_data`, but only one at a time, since they may share its downloads.

`pushreduce run` chooses the rank that reports and uploads, and `client()` says whether it is this one.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.host_facts import digest
from pushreduce.communication.runtime.shared_folder import first_ranks_of
from pushreduce.integrations.lightning_steps.package import Package
from pushreduce.overrides import overriding, wrapping

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_FILE_LOGGERS = ("CSVLogger", "TensorBoardLogger")
_TRACKER_LOGGERS = ("CometLogger", "LitLogger", "MLFlowLogger", "NeptuneLogger")
"""The loggers that report to a tracking service.

W&B is not listed: `pushreduce run` turns it off through the environment, which also reaches the script's own calls.
"""
_IS_MUTED = "_pushreduce_is_muted"
"""The name of the attribute that mutes a logger, or a whole class of loggers."""


def allow_muting_loggers(package: Package) -> None:
    """Patches Lightning's loggers so that they can be muted, and mutes the trackers in all processes but one.

    Lightning's loggers write only on rank 0, but under `pushreduce run` every process sees itself as rank 0. The
    methods of a muted logger therefore run with the rank set to 1.
    """
    rank_zero_only = package.module("utilities.rank_zero").rank_zero_only
    rank_zero_only.rank = 0  # Lightning may have read another rank from variables such as Slurm's.

    def quiet_if_muted(method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def call(self: Any, *arguments: Any, **keywords: Any) -> Any:
            with overriding(rank_zero_only, rank=1) if getattr(self, _IS_MUTED, False) else nullcontext():
                return method(self, *arguments, **keywords)

        return call

    loggers = vars(package.module("loggers"))
    for kind in (loggers[name] for name in (*_FILE_LOGGERS, *_TRACKER_LOGGERS) if name in loggers):
        # Besides the constructor and the public methods, these names include the property `experiment`.
        member_names = [name for name in dir(kind) if name == "__init__" or not name.startswith("_")]
        for name in member_names:
            member = inspect.getattr_static(kind, name)
            if isinstance(member, property) and name == "experiment" and member.fget:
                setattr(kind, name, member.getter(quiet_if_muted(member.fget)))
            elif inspect.isfunction(member):
                setattr(kind, name, quiet_if_muted(member))
        if kind.__name__ in _TRACKER_LOGGERS:
            setattr(kind, _IS_MUTED, not client().assignment.reports)


@contextmanager
def sharing_logs(package: Package, trainer: Trainer, ranks: Communicator) -> Iterator[None]:
    """Returns a context in which one process writes each folder of logs. Afterwards all can read them.

    It is collective, except in a call other than `fit` whose loggers have been given their writers before.

    Raises:
        UsageError: If the ranks differ in their numbers of CSV and TensorBoard loggers.
    """
    kinds = tuple(getattr(package.module("loggers"), name) for name in _FILE_LOGGERS)
    loggers = [logger for logger in trainer.loggers if isinstance(logger, kinds)]
    if trainer.state.fn != "fit" and all(_IS_MUTED in vars(logger) for logger in loggers):
        # An earlier call has chosen the writer of each logger, so a test after a fit need not wait for other hosts.
        yield
        return
    # Reading `log_dir` fixes a logger's version number, which must happen before any rank creates a folder.
    folders = [logger.log_dir for logger in loggers]
    counts_by_rank = _all_gather_object(ranks, "the loggers' folders", len(folders))
    if len(set(counts_by_rank)) > 1:
        raise UsageError(
            "the hosts differ in their CSV and TensorBoard loggers: give all the same kinds of logger"
        )
    for logger, folder in zip(loggers, folders, strict=True):
        setattr(logger, _IS_MUTED, not _is_writer(folder, name="", ranks=ranks))
    yield
    _all_gather_object(ranks, "the end of the logs")


@contextmanager
def writing_once(path: Any, ranks: Communicator | None) -> Iterator[bool]:
    """Returns a context that tells whether this process must write the file. Afterwards all can read it.

    Args:
        ranks: The ranks that make this call together. With None, the call is not collective, and each process writes
            a local file itself. That is safe because Lightning replaces a file atomically. A file with a URL
            is written only by the one process in the job that may upload.
    """
    if ranks is None:
        yield not _is_remote(path) or client().may_upload()
        return
    folder: str | Path
    if _is_remote(path):
        folder, _, name = str(path).rpartition("/")
    else:
        folder = Path(path).parent
        name = Path(path).name
    is_writer = _is_writer(folder, name, ranks)
    yield is_writer and (not _is_remote(path) or client().may_upload())
    _all_gather_object(ranks, "the end of a checkpoint")


def preparing_data_in_turn(trainer: Trainer, ranks: Communicator) -> AbstractContextManager[None]:
    """Returns a context in which one process at a time runs `prepare_data`, since they may share its downloads."""

    def in_turn(original: Callable[[], None]) -> None:
        for turn in range(ranks.size):
            if turn == ranks.rank:
                original()
            _all_gather_object(ranks, "prepare_data()")

    return wrapping(trainer._data_connector, prepare_data=in_turn)


def _is_writer(folder: Any, name: str, ranks: Communicator) -> bool:
    """Returns whether this is the first of the ranks whose `folder` and `name` are the same file.

    It is collective. With an empty name, it compares only the folders.
    """
    if _is_remote(folder):
        folder_id = digest(str(folder).encode())  # A URL may hold a password.
    else:
        first_ranks = first_ranks_of(Path(folder).absolute(), ranks, made=[], refusal=_unwritable)
        folder_id = str(first_ranks[ranks.rank])  # A folder is identified by the first rank that sees it.
    own_file = [folder_id, name]
    files_by_rank = _all_gather_object(ranks, "the name of a file", own_file)
    return files_by_rank.index(own_file) == ranks.rank


def _is_remote(path: Any) -> bool:
    return "://" in str(path)


def _unwritable(error: OSError) -> UsageError:
    return UsageError(
        f"the folder for Lightning's logs or checkpoints cannot be written ({error}): choose another"
    )


def _all_gather_object(ranks: Communicator, purpose: str, value: Any = None) -> list[Any]:
    """Waits until all ranks have made this call with the same purpose, and returns their values by rank."""
    # This import is late because this module may be loaded while the script is still importing the optimizer.
    from pushreduce.algorithms.worker.coordinator import coordinator_of

    return coordinator_of(ranks).all_gather_object(purpose, value, detail=purpose)
