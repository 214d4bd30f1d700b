"""Reads the files that a run with `--trace` writes: each rank's events, and the initial and final parameters."""

from __future__ import annotations

import json
import pickle
from pathlib import Path

import torch

from pushreduce.algorithms.oracles.global_view import Event, Vector
from pushreduce.settings.text_file import encoding_of


def read_num_ranks(run_dir: Path) -> int:
    """Returns the number of ranks of the run, as recorded in rank 0's trace."""
    return int(_read_events(run_dir / "trace.rank0.jsonl")[0].get("size", 0))


def read_trace(run_dir: Path, rank: int, size: int) -> list[Event]:
    """Returns a rank's events after the first one, which must be its start event."""
    path = run_dir / f"trace.rank{rank}.jsonl"
    start, *events = _read_events(path)
    if start != {"event": "start", "rank": rank, "size": size}:
        raise ValueError(f"{path} begins with {start}, not with the start event of rank {rank} of {size}")
    return events


def _read_events(path: Path) -> list[Event]:
    content = path.read_bytes()
    events = []
    # A damaged byte then shows as a line that is not JSON or not a known event.
    for number, line in enumerate(content.decode(encoding_of(content), "replace").splitlines(), start=1):
        if not line.strip():
            continue
        try:
            event = json.loads(line)
        except json.JSONDecodeError as error:
            raise ValueError(
                f"{path}, line {number}, is not valid JSON ({error.msg}); the run may have been interrupted"
            ) from error
        if not isinstance(event, dict) or "event" not in event:
            raise ValueError(f"{path}, line {number}, is not an event of a trace; restore the file")
        events.append(event)
    if not events:
        raise ValueError(f"{path} is empty; the run may have been interrupted")
    return events


def read_vector(path: Path, num_parameters: int) -> Vector:
    try:
        vector = torch.load(path, map_location="cpu", weights_only=True)
    except (RuntimeError, EOFError, pickle.UnpicklingError) as error:
        raise ValueError(f"{path} is not a tensor file; the run may have been interrupted") from error
    if vector.shape != (num_parameters,):
        raise ValueError(
            f"{path} has shape {tuple(vector.shape)}, but the model has {num_parameters} parameters"
        )
    return vector.double().numpy()
