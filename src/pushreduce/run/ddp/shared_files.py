"""Makes each collective call of a script under `--ddp` wait until its host's new files are on all other hosts.

The writer waits before it enters the call, and no other rank can get its part of the call earlier. So the ranks find
each other's files wherever they would on one disk, whichever library carries the call.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from typing import Any

import torch.distributed as dist

from pushreduce import patches
from pushreduce.algorithms.worker.stopwatch import Stopwatch
from pushreduce.communication.runtime import audit_events, waiting
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.file_gate import PASS, PASS_AND_COUNT, FileGate
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.optimizer.collectives import process_group
from pushreduce.run.ddp import other_paths

_SENDS = ("send", "isend")
_stopwatch: Stopwatch | None = None


@cache
def _gate() -> FileGate | None:
    """Returns this rank's gate, or None if no file has to travel, as on a single host or on a shared disk."""
    if not has_agent() or not client().assignment.file_gate:
        return None
    assignment = client().assignment
    return FileGate(assignment.file_gate, assignment.local_rank, client().stop_if_interrupted)


def watch_calls(stopwatch: Stopwatch) -> None:
    """Puts the gate before the functions of torch.distributed and before the exit. The ranks must be connected."""
    global _stopwatch
    if (gate := _gate()) is None:
        return
    _stopwatch = stopwatch
    stopwatch.copying_seconds = lambda: gate.board.copying_seconds
    waiting.is_excused = lambda: gate.board.is_copying
    shutdown.before_shut_down(before_call, first=True)  # The last line then counts the last copy.
    audit_events.handle({"open": gate.before_opening, "mmap.__new__": gate.before_mapping})
    patches.install("torch:from_file", partial(_map_file, gate), in_all_modules=False)
    load = partial(patches.install, "safetensors.torch:load_file", partial(_load_file, gate), layer="files")
    patches.after_import("safetensors.torch", load)
    process_group.wrap_calls((*patches.COLLECTIVES, *_SENDS), _after_gate, layer="files")
    patches.install("torch.distributed:broadcast_object_list", other_paths.broadcast_objects, layer="files")


def before_call_over_all_ranks() -> None:
    """Passes the gate, and counts a call that all ranks make in the same order."""
    if (gate := _gate()) is None:
        return
    if gate.is_open():
        gate.count_call()
        return
    with _timing():
        gate.wait(PASS_AND_COUNT)


def before_call() -> None:
    """Passes the gate before any other call, such as one that only some ranks may make."""
    if (gate := _gate()) is not None and not gate.is_open():
        with _timing():
            gate.wait(PASS)


def count_pass() -> None:
    """Notes a backward pass, by which the agent tells one checkpoint's files from the next one's."""
    if (gate := _gate()) is not None:
        gate.board.count_pass()


def _map_file(
    gate: FileGate,
    original: Callable[..., Any],
    filename: str,
    shared: Any = None,
    *rest: Any,
    **keywords: Any,
) -> Any:
    gate.before_opening(filename, None, os.O_RDONLY)
    if shared:
        gate.board.note_map()
    return original(filename, shared, *rest, **keywords)


def _load_file(
    gate: FileGate, original: Callable[..., Any], filename: str, *rest: Any, **keywords: Any
) -> Any:
    gate.before_opening(filename, None, os.O_RDONLY)
    return original(filename, *rest, **keywords)


def _after_gate(name: str, group: Any, call: Callable[[], Any]) -> Any:
    has_all_ranks = isinstance(group, dist.ProcessGroup) and group.size() == dist.get_world_size()
    if has_all_ranks and name not in _SENDS and process_group.may_use_coordinator():
        before_call_over_all_ranks()
    else:
        before_call()
    return call()


def _timing() -> AbstractContextManager[None]:
    return _stopwatch.during("calls") if _stopwatch and process_group.may_use_coordinator() else nullcontext()
