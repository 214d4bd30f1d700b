"""Turns text into training data for language models: a subword vocabulary and shards of tokens.

This module samples the text on which the vocabulary is trained, and writes the tokens. It reads the text at most three
times. Apart from that sample, it never holds more than a few million characters in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import BinaryIO

import numpy as np
from tqdm import tqdm

from pushreduce.settings.atomic_file import atomic_directory, atomic_file, write_atomically
from pushreduce.settings.file import to_yaml
from pushreduce.workloads.components.vocabulary import (
    END,
    LONGEST_LINE,
    VOCABULARY,
    Vocabulary,
    train_vocabulary,
)
from pushreduce.workloads.language.documents import Documents, cut_between_words, subdivide
from pushreduce.workloads.language.holdout import Holdout
from pushreduce.workloads.language.record import RECORD, Split, TextRecord

VOCABULARY_CHARACTERS = 100_000_000
"""The approximate size of the sample on which a vocabulary is trained. Training needs several times as much memory."""
SHARD_TOKENS = 100_000_000
"""The maximum number of tokens in a shard, which its last documents may exceed."""
_BATCH_CHARACTERS = 1_000_000
_ENCODE_CHARACTERS = 1000
"""SentencePiece encodes strings of this length more than twice as fast as those of a whole part."""
_EXCERPT_CHARACTERS_PER_PIECE, _MIN_EXCERPT_CHARACTERS = 1000, 5_000_000
"""The size of a sample of excerpts. Evenly spaced excerpts represent a text better than as many whole documents."""
_EXCERPT_LENGTH = 4000
_NOTABLE_EXCESS = 0.1
"""The user is told if whole documents make the validation share larger than requested by this much."""


def prepare(
    documents: Documents,
    directory: Path,
    *,
    vocabulary: Path | int,
    validation_share: float,
    report: Callable[[str], object] = lambda note: None,
) -> TextRecord:
    """Writes the tokens of all documents, their vocabulary and a record of both, showing progress on a terminal.

    Args:
        directory: The directory to create. It appears only when it is complete.
        vocabulary: The path of an existing vocabulary, or the size of a new one.
        validation_share: The minimum fraction of all characters to hold out. `Holdout` chooses them.
        report: Receives a sentence for the user if the text was divided in a way that they may not expect.

    Raises:
        ValueError: The text is too small to divide or too small for the vocabulary, or `Documents` cannot read it.
        OSError: For the same reasons as `atomic_directory`.
    """
    with atomic_directory(directory) as new:
        holdout = Holdout(_with_progress(documents, "reading"), validation_share)
        path = new / VOCABULARY
        if isinstance(vocabulary, Path):
            write_atomically(path, Vocabulary(vocabulary).content)
        else:
            lines = _sample_lines(_with_progress(documents, "vocabulary"), holdout, vocabulary)
            train_vocabulary(lines, path, size=vocabulary, normalise=False)
        pieces = Vocabulary(path)
        with ExitStack() as stack:
            splits = {
                name: _ShardWriter(new, name, pieces, stack.enter_context(ExitStack()))
                for name in ("train", "validation")
            }
            parts = holdout.assign(_with_progress(documents, "tokens"))
            for (_, split), document in groupby(parts, itemgetter(0, 1)):
                splits[split].add(text for _, _, text in document)
            counts = {name: shards.close() for name, shards in splits.items()}
        record = TextRecord(pieces.digest, pieces.size, **counts)
        write_atomically(new / RECORD, to_yaml(record).encode())
    share = record.validation.characters / holdout.num_characters
    if holdout.cuts_a_document:
        report("one document is nearly all of the text, so its end is held out for validation")
    elif share > validation_share + _NOTABLE_EXCESS:
        report(
            f"{share:.0%} of the text is held out, because there are few documents: divide them with --separator, "
            "or join them into one file to hold out its end"
        )
    return record


def _sample_lines(
    documents: Iterable[Iterable[str]], holdout: Holdout, vocabulary_size: int
) -> Iterator[str]:
    """Yields the lines on which the vocabulary is trained. None of them is validation text.

    The sample consists of whole documents. If documents or lines are too long for that, it consists of excerpts.
    """
    training = (part for part in holdout.assign(documents) if part[1] == "train")
    one_in = -(-holdout.num_characters // VOCABULARY_CHARACTERS)
    is_sampled = (holdout.hashes > holdout.threshold) & (holdout.hashes % np.uint64(one_in) == 0)
    if (
        not holdout.cuts_a_document
        and 0 < holdout.lengths[is_sampled].sum() <= 2 * VOCABULARY_CHARACTERS
        and holdout.num_long_line_characters <= holdout.num_characters / 2
    ):
        for number, parts in groupby(training, itemgetter(0)):
            if is_sampled[number]:
                yield from _lines_of(text for _, _, text in parts)
        return
    size = min(
        VOCABULARY_CHARACTERS, max(_MIN_EXCERPT_CHARACTERS, _EXCERPT_CHARACTERS_PER_PIECE * vocabulary_size)
    )
    num_read = num_sampled = 0
    for _, _, text in training:
        for excerpt in cut_between_words([text], _EXCERPT_LENGTH):
            if num_sampled * holdout.num_characters <= num_read * size:
                num_sampled += len(excerpt)
                yield from excerpt.split("\n")
            num_read += len(excerpt)


def _lines_of(parts: Iterable[str]) -> Iterator[str]:
    """Yields the lines of a document. One that is too long for training a vocabulary stays so, but loses its middle."""
    unfinished = ""
    for part in parts:
        *lines, unfinished = (unfinished[: LONGEST_LINE + 1] + part).split("\n")
        yield from lines
    yield unfinished


class _ShardWriter:
    """A writer for the token files of one split, which appends the tokens to the current shard batch by batch.

    Args:
        open_shard: Holds the current shard's file, so that the caller can discard it after an error.
    """

    def __init__(self, directory: Path, name: str, vocabulary: Vocabulary, open_shard: ExitStack) -> None:
        self._directory = directory
        self._name = name
        self._vocabulary = vocabulary
        self._open_shard = open_shard
        self._file: BinaryIO | None = None
        self._parts: list[str] = []
        self._last_parts: set[int] = set()  # The indices of the pending parts that end a document.
        self._num_files = self._num_pending_characters = self._num_shard_tokens = 0
        self._num_documents = self._num_characters = self._num_tokens = 0
        self._next_check = _BATCH_CHARACTERS

    def add(self, parts: Iterable[str]) -> None:
        for part in parts:
            if self._num_pending_characters >= _BATCH_CHARACTERS:
                self._encode()
            self._parts += subdivide(part, _ENCODE_CHARACTERS)
            self._num_characters += len(part)
            self._num_pending_characters += len(part)
        self._last_parts.add(len(self._parts) - 1)
        self._num_documents += 1
        if self._num_characters >= self._next_check:  # A shard ends only where a document does.
            self._next_check = self._num_characters + _BATCH_CHARACTERS
            self._encode()
            if self._num_shard_tokens >= SHARD_TOKENS:
                self._finish_shard()

    def close(self) -> Split:
        self._encode()
        self._finish_shard()
        return Split(self._num_documents, self._num_characters, self._num_tokens)

    def _encode(self) -> None:
        if not self._parts:
            return
        if self._file is None:
            path = self._directory / f"{self._name}-{self._num_files:05}.npy"
            self._file = self._open_shard.enter_context(atomic_file(path))
            self._write_header(self._file)
        for number, tokens in enumerate(self._vocabulary.encode(self._parts)):
            if number in self._last_parts:
                tokens = np.concatenate((tokens, [END]))
            self._file.write(tokens.astype(self._vocabulary.token_type).tobytes())
            self._num_shard_tokens += len(tokens)
        self._parts = []
        self._last_parts = set()
        self._num_pending_characters = 0

    def _finish_shard(self) -> None:
        if self._file is None:
            return
        self._file.seek(0)
        self._write_header(self._file)
        self._open_shard.close()
        self._num_tokens += self._num_shard_tokens
        self._num_files += 1
        self._file = None
        self._num_shard_tokens = 0

    def _write_header(self, file: BinaryIO) -> None:
        """Writes the .npy header. NumPy pads it so that its size does not depend on the number of tokens."""
        header = {
            "descr": self._vocabulary.token_type.str,
            "fortran_order": False,
            "shape": (self._num_shard_tokens,),
        }
        np.lib.format.write_array_header_1_0(file, header)


def _with_progress(documents: Documents, title: str) -> Iterator[Iterator[str]]:
    with tqdm(desc=title, unit=" characters", unit_scale=True, disable=None, leave=False) as bar:

        def counted(parts: Iterable[str]) -> Iterator[str]:
            for part in parts:
                yield part
                bar.update(len(part))

        yield from map(counted, documents.in_parts())
