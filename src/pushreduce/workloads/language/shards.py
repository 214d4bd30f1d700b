"""Memory-mapped token files, so that a rank does not hold the text in memory.

This module reads NumPy arrays (*.npy) and the raw uint16 files (*.bin) that other GPT-2 trainers write, and cuts them
into sequences. It treats tokens as plain integers and does not need the vocabulary.
"""

from __future__ import annotations

import copy
from pathlib import Path

import numpy as np
import torch

from pushreduce.workloads.batches import Batch, Loaded, Request
from pushreduce.workloads.components.data_file import entries_of
from pushreduce.workloads.components.fingerprint import fingerprint, spread_rows

_NUM_CHECKED_TOKENS = 1024


class Sequences:
    """A `Source` of the sequences of one split. Each file is cut from its start, and its remainder is not used.

    A sequence has `context_length` input tokens, and its targets are the same window shifted by one token. Adjacent
    sequences therefore share one token.

    Args:
        directory: The directory with the files `split`*.npy or `split`*.bin, which are read in sorted order.
        split: The prefix of the file names, "train" or "val". The latter also matches "validation".
        context_length: The number of tokens in a sequence.
        vocabulary_size: The exclusive upper bound on token IDs.

    Raises:
        ValueError: There is no such file, a file does not hold tokens, or all files are shorter than one sequence.
    """

    def __init__(self, directory: Path, split: str, context_length: int, vocabulary_size: int) -> None:
        paths = [
            path
            for path in entries_of(directory)
            if path.name.lower().startswith(split) and path.suffix.lower() in (".npy", ".bin")
        ]
        if not paths:
            raise ValueError(
                f"no {split}*.npy or {split}*.bin in {directory}: create them with pushreduce prepare-text, or "
                "correct --data-dir"
            )
        self._files = [(path, _map_tokens(path)) for path in paths]
        self.num_tokens = sum(len(tokens) for _, tokens in self._files)
        """The number of tokens in all files of the split."""
        self._context_length = context_length
        self._vocabulary_size = vocabulary_size
        counts = [max(0, len(tokens) - 1) // context_length for _, tokens in self._files]
        self._starts = np.concatenate([[0], np.cumsum(counts)])  # The index of each file's first sequence.
        self._selected: np.ndarray | None = None
        if len(self) == 0:
            raise ValueError(
                f"the {split} files in {directory} have less than one sequence of {context_length} tokens: use more "
                "text or a smaller --context-length"
                + (", or prepare the text with a larger --validation-share" if split == "val" else "")
            )

    def select(self, numbers: np.ndarray) -> Sequences:
        """Returns a view of the sequences with these int64 indices in the whole split. It shares the mapped files."""
        assert self._selected is None
        selected = copy.copy(self)
        selected._selected = numbers
        return selected

    def fingerprint(self) -> str:
        """Returns a hash of the files' lengths and of a few sequences of the whole split."""
        windows = [self._window(number)[1].astype(np.int64) for number in spread_rows(int(self._starts[-1]))]
        return fingerprint(self._starts, *windows)

    @property
    def tokens(self) -> list[np.ndarray]:
        """The tokens of each file of the whole split."""
        return [tokens for _, tokens in self._files]

    def __len__(self) -> int:
        return int(self._starts[-1]) if self._selected is None else len(self._selected)

    def __getitem__(self, request: Request) -> Loaded:
        """Returns the inputs and targets, each int64 [batch, context_length]."""
        numbers = request.rows if self._selected is None else self._selected[request.rows]
        windows = np.empty((len(numbers), self._context_length + 1), dtype=np.int64)
        for window, number in zip(windows, numbers, strict=True):
            path, window[:] = self._window(number)
            if window.max() >= self._vocabulary_size:
                error = (
                    f"{path} contains token {window.max()}, but the vocabulary has only {self._vocabulary_size} IDs: "
                    "use the vocabulary that the file was made with"
                )
                return Loaded(_batch(windows[:0]), error=error)
        return Loaded(_batch(windows))

    def _window(self, number: int) -> tuple[Path, np.ndarray]:
        """Returns the file and the `context_length` + 1 tokens of a sequence of the whole split."""
        file = int(np.searchsorted(self._starts, number, side="right")) - 1
        path, tokens = self._files[file]
        start = int(number - self._starts[file]) * self._context_length
        return path, tokens[start : start + self._context_length + 1]


def _batch(windows: np.ndarray) -> Batch:
    tokens = torch.from_numpy(windows)
    return Batch(tokens[:, :-1].contiguous(), tokens[:, 1:].contiguous())


def _map_tokens(path: Path) -> np.ndarray:
    """Memory-maps a file as unsigned integers [num_tokens] without reading them."""
    is_raw = path.suffix.lower() == ".bin"
    try:
        # np.load is avoided because it also accepts archives and, if allowed to, pickled objects.
        tokens: np.ndarray = (
            np.memmap(path, "<u2", "r") if is_raw else np.lib.format.open_memmap(path, mode="r")
        )
    except Exception as error:  # The type of the exception depends on where the header is damaged.
        reason = (str(error).splitlines() or [type(error).__name__])[0]
        raise ValueError(
            f"{path} cannot be read as tokens ({reason}): create it again with pushreduce prepare-text"
        ) from error
    if tokens.ndim != 1 or tokens.dtype.kind != "u":
        raise ValueError(
            f"{path} holds {tokens.dtype} in {tokens.ndim} dimensions: save tokens as a 1-D array of unsigned integers"
        )
    start = tokens[:_NUM_CHECKED_TOKENS]
    # The upper half of a wider integer is at most 3 for nearly all vocabularies, and no text alternates like that.
    if is_raw and len(start) == _NUM_CHECKED_TOKENS and start[1::2].max() <= 3 < np.median(start[::4]):
        raise ValueError(
            f"{path} seems to hold 32-bit or 64-bit integers, but *.bin files are read as uint16: save the tokens as "
            "unsigned integers in a *.npy file"
        )
    return tokens
