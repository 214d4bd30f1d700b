"""Reads blocks.jsonl, which has one line per block. Before the blocks of each job, one line describes the machine."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from experiments.speed.pieces import Piece


def read(path: Path) -> list[dict[str, Any]]:
    """Returns all lines, or an empty list if the file does not exist."""
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def keep_complete_rounds(piece: Piece, path: Path) -> int:
    """Removes the piece's blocks that belong to no complete round, and returns the number of complete rounds.

    Raises:
        ValueError: if the file has blocks for this cluster that were measured with other settings.
    """
    lines = read(path)
    own = [line for line in lines if piece.owns(line)]
    if any(
        (line["stretch"], line["lead_in"]) != (piece.stretch, piece.lead_in_of(line["system"]))
        for line in own
    ):
        raise ValueError(
            f"{path} has blocks with other settings for {piece.num_hosts} hosts: move the file away"
        )
    num_complete = 0
    while {line["system"] for line in own if line["round"] == num_complete} >= set(piece.systems):
        num_complete += 1
    kept = [line for line in lines if line not in own or line["round"] < num_complete]
    if len(kept) < len(lines):
        unfinished = path.with_suffix(".new")
        unfinished.write_text("".join(json.dumps(line) + "\n" for line in kept))
        os.replace(unfinished, path)
    return num_complete
