"""Turns plain text into training data for language models: a subword vocabulary and shards of tokens.

This module splits the text into documents, holds some of them out for validation and samples the text on which the
vocabulary is trained. It reads the text at most three times and never holds more than a part of it in memory.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import numpy as np
from tqdm import tqdm

from pushreduce.settings.atomic_file import atomic_directory, atomic_file, write_atomically
from pushreduce.settings.file import to_yaml
from pushreduce.workloads.components.vocabulary import END, VOCABULARY, Vocabulary, train_vocabulary
from pushreduce.workloads.language.record import RECORD, Split, TextRecord

VOCABULARY_CHARACTERS = 100_000_000
"""The approximate size of the sample on which a vocabulary is trained. Training needs several times as much memory."""
SHARD_TOKENS = 100_000_000
"""The maximum number of tokens in a shard, which its last documents may exceed."""
_BATCH_CHARACTERS = 1_000_000


class Documents:
    """The documents in a set of UTF-8 text files. A document is a whole file, or the text between separator lines.

    Args:
        paths: Files and directories. A directory contributes all *.txt files under it, in sorted order.
        separator: The line that separates documents, ignoring whitespace around it. If it is None, each file is one
            document.

    Raises:
        ValueError: A path does not exist, or there are no files.
    """

    def __init__(self, paths: Sequence[Path], separator: str | None = None) -> None:
        self._separator = separator
        self.files: list[Path] = []
        for path in paths:
            if not path.exists():
                raise ValueError(f"{path} does not exist: correct the path")
            self.files += sorted(path.rglob("*.txt")) if path.is_dir() else [path]
        if not self.files:
            raise ValueError(
                f"no *.txt files in {' '.join(map(str, paths))}: give text files or a directory that contains some"
            )

    def __iter__(self) -> Iterator[str]:
        """Yields the documents that are not blank. A file that is not UTF-8 text raises a ValueError."""
        for path in self.files:
            try:
                yield from filter(str.strip, self._split(path))
            except UnicodeDecodeError as error:
                raise ValueError(f"{path} is not UTF-8 text: convert it to UTF-8") from error

    def _split(self, path: Path) -> Iterator[str]:
        with open(path, encoding="utf-8") as file:
            if self._separator is None:
                yield file.read()
                return
            lines: list[str] = []
            for line in file:
                if line.strip() == self._separator.strip():
                    yield "".join(lines)
                    lines.clear()
                else:
                    lines.append(line)
            yield "".join(lines)


def prepare(
    documents: Documents,
    directory: Path,
    *,
    vocabulary: Path | int,
    validation_share: float,
) -> TextRecord:
    """Writes the tokens of all documents, their vocabulary and a record of both, showing progress on a terminal.

    A document is assigned to a split by the hash of its content, so duplicates never end up in both splits.

    Args:
        directory: The directory to create. It appears only when it is complete.
        vocabulary: The path of an existing vocabulary, or the size of a new one.
        validation_share: The minimum fraction of all characters to hold out. At least one document is held out.

    Raises:
        ValueError: The text is a single document or is too small for the vocabulary, or `Documents` cannot read it.
        OSError: For the same reasons as `atomic_directory`.
    """
    with atomic_directory(directory) as new:
        hashes, lengths = [], []
        for document in _with_progress(documents, "reading"):
            hashes.append(_content_hash(document))
            lengths.append(len(document))
        validation_threshold = _choose_validation(
            np.array(hashes, np.uint64), np.array(lengths), validation_share
        )
        path = new / VOCABULARY
        if isinstance(vocabulary, Path):
            write_atomically(path, Vocabulary(vocabulary).content)
        else:
            one_in = -(-sum(lengths) // VOCABULARY_CHARACTERS)
            text = _with_progress(documents, "vocabulary")
            sample = (document for document in text if _is_sampled(document, validation_threshold, one_in))
            lines = (line for document in sample for line in document.split("\n"))
            train_vocabulary(lines, path, size=vocabulary, normalise=False)
        pieces = Vocabulary(path)
        splits = {name: _ShardWriter(new, name, pieces) for name in ("train", "validation")}
        for document in _with_progress(documents, "tokens"):
            splits["validation" if _content_hash(document) <= validation_threshold else "train"].add(document)
        counts = {name: shards.close() for name, shards in splits.items()}
        record = TextRecord(pieces.digest, pieces.size, **counts)
        write_atomically(new / RECORD, to_yaml(record).encode())
    return record


class _ShardWriter:
    """A writer for the token files of one split, which writes each shard when it is full."""

    def __init__(self, directory: Path, name: str, vocabulary: Vocabulary) -> None:
        self._directory, self._name, self._vocabulary = directory, name, vocabulary
        self._documents: list[str] = []
        self._tokens: list[np.ndarray] = []
        self._num_files = self._num_pending_characters = self._num_pending_tokens = 0
        self._num_documents = self._num_characters = self._num_tokens = 0

    def add(self, document: str) -> None:
        self._documents.append(document)
        self._num_documents += 1
        self._num_characters += len(document)
        self._num_pending_characters += len(document)
        if self._num_pending_characters >= _BATCH_CHARACTERS:
            self._encode()
            if self._num_pending_tokens >= SHARD_TOKENS:
                self._write()

    def close(self) -> Split:
        self._encode()
        self._write()
        return Split(self._num_documents, self._num_characters, self._num_tokens)

    def _encode(self) -> None:
        for tokens in self._vocabulary.encode(self._documents):
            self._tokens.append(np.append(tokens, END).astype(self._vocabulary.token_type))
            self._num_pending_tokens += len(self._tokens[-1])
        self._documents, self._num_pending_characters = [], 0

    def _write(self) -> None:
        if not self._tokens:
            return
        with atomic_file(self._directory / f"{self._name}-{self._num_files:05}.npy") as file:
            np.save(file, np.concatenate(self._tokens))
        self._num_tokens += self._num_pending_tokens
        self._num_files += 1
        self._tokens, self._num_pending_tokens = [], 0


def _with_progress(documents: Iterable[str], title: str) -> Iterator[str]:
    with tqdm(desc=title, unit=" characters", unit_scale=True, disable=None, leave=False) as bar:
        for document in documents:
            yield document
            bar.update(len(document))


def _content_hash(document: str) -> int:
    return int.from_bytes(hashlib.blake2b(document.encode(), digest_size=8).digest(), "little")


def _choose_validation(hashes: np.ndarray, lengths: np.ndarray, share: float) -> int:
    """Returns the hash threshold for validation. Documents whose hash is at most this value are held out."""
    order = np.argsort(hashes)
    held_out = (
        hashes[order][np.searchsorted(np.cumsum(lengths[order]), share * lengths.sum())] if len(hashes) else 0
    )
    if len(hashes) == 0 or held_out == hashes.max():
        raise ValueError(
            "the text has too few documents to hold some out for validation: give more files, or name the line "
            "between documents, as in --separator ' ' for blank lines or --separator '<|endoftext|>'"
        )
    return int(held_out)


def _is_sampled(document: str, validation_threshold: int, one_in: int) -> bool:
    value = _content_hash(document)
    return value > validation_threshold and value % one_in == 0
