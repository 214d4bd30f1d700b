"""Plain text made ready for language models: documents, some of them held out, a vocabulary, and tokens in shards.

Owns what a document is, which are for validation, and what the vocabulary is learnt from. It reads the text three times
at most and holds a part of it at a time, whatever its size.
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
"""Of more text a vocabulary is learnt from a sample: about so much is held in memory, several times over."""
SHARD_TOKENS = 100_000_000
"""In a file, at most, but for its last document."""
_BATCH_CHARACTERS = 1_000_000


class Documents:
    """The documents in text files, UTF-8: a file each, or what stands between lines that separate them.

    Args:
        paths: files, and directories of which all *.txt below are taken, in the order of their names.
        separator: such a line, blanks around it not counted; None: a file is one document.

    Raises:
        ValueError: a path does not exist, or there is no file.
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
                f"no *.txt in {' '.join(map(str, paths))}: name files, or the directory they are in"
            )

    def __iter__(self) -> Iterator[str]:
        """Those that have more than blanks. ValueError where a file is not UTF-8 text."""
        for path in self.files:
            try:
                yield from filter(str.strip, self._split(path))
            except UnicodeDecodeError as error:
                raise ValueError(f"{path} is not UTF-8 text: convert it") from error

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
    """Writes the tokens of all documents, their vocabulary and a record of both; shows progress on a terminal.

    A document is for validation or not by its content alone: equal ones are never on both sides.

    Args:
        directory: is made, and complete when it is there.
        vocabulary: an existing one, or how many pieces a new one has.
        validation_share: of all characters, at least this and at least one document.

    Raises:
        ValueError: all text is one document, or too little for the vocabulary; as `Documents`.
        OSError: as `atomic_directory`.
    """
    with atomic_directory(directory) as new:
        numbers, lengths = [], []
        for document in _bar(documents, "reading"):
            numbers.append(_number(document))
            lengths.append(len(document))
        last_held_out = _choose_validation(np.array(numbers, np.uint64), np.array(lengths), validation_share)
        path = new / VOCABULARY
        if isinstance(vocabulary, Path):
            write_atomically(path, Vocabulary(vocabulary).content)
        else:
            one_in = -(-sum(lengths) // VOCABULARY_CHARACTERS)
            text = _bar(documents, "vocabulary")
            sample = (document for document in text if _is_sampled(document, last_held_out, one_in))
            lines = (line for document in sample for line in document.split("\n"))
            train_vocabulary(lines, path, size=vocabulary, normalise=False)
        pieces = Vocabulary(path)
        splits = {name: _Shards(new, name, pieces) for name in ("train", "validation")}
        for document in _bar(documents, "tokens"):
            splits["validation" if _number(document) <= last_held_out else "train"].add(document)
        counts = {name: shards.close() for name, shards in splits.items()}
        record = TextRecord(pieces.digest, pieces.size, **counts)
        write_atomically(new / RECORD, to_yaml(record).encode())
    return record


class _Shards:
    """The files of one split, written as they fill."""

    def __init__(self, directory: Path, name: str, vocabulary: Vocabulary) -> None:
        self._directory, self._name, self._vocabulary = directory, name, vocabulary
        self._documents: list[str] = []
        self._tokens: list[np.ndarray] = []
        self._num_files = self._num_waiting_characters = self._num_waiting_tokens = 0
        self._num_documents = self._num_characters = self._num_tokens = 0

    def add(self, document: str) -> None:
        self._documents.append(document)
        self._num_documents += 1
        self._num_characters += len(document)
        self._num_waiting_characters += len(document)
        if self._num_waiting_characters >= _BATCH_CHARACTERS:
            self._encode()
            if self._num_waiting_tokens >= SHARD_TOKENS:
                self._write()

    def close(self) -> Split:
        self._encode()
        self._write()
        return Split(self._num_documents, self._num_characters, self._num_tokens)

    def _encode(self) -> None:
        for tokens in self._vocabulary.encode(self._documents):
            self._tokens.append(np.append(tokens, END).astype(self._vocabulary.token_type))
            self._num_waiting_tokens += len(self._tokens[-1])
        self._documents, self._num_waiting_characters = [], 0

    def _write(self) -> None:
        if not self._tokens:
            return
        with atomic_file(self._directory / f"{self._name}-{self._num_files:05}.npy") as file:
            np.save(file, np.concatenate(self._tokens))
        self._num_tokens += self._num_waiting_tokens
        self._num_files += 1
        self._tokens, self._num_waiting_tokens = [], 0


def _bar(documents: Iterable[str], title: str) -> Iterator[str]:
    with tqdm(desc=title, unit=" characters", unit_scale=True, disable=None, leave=False) as bar:
        for document in documents:
            yield document
            bar.update(len(document))


def _number(document: str) -> int:
    return int.from_bytes(hashlib.blake2b(document.encode(), digest_size=8).digest(), "little")


def _choose_validation(numbers: np.ndarray, lengths: np.ndarray, share: float) -> int:
    """The largest number of a document that is held out."""
    order = np.argsort(numbers)
    held_out = (
        numbers[order][np.searchsorted(np.cumsum(lengths[order]), share * lengths.sum())]
        if len(numbers)
        else 0
    )
    if len(numbers) == 0 or held_out == numbers.max():
        raise ValueError(
            "the text has too few documents to hold some out for validation: give more files, or say by "
            "--separator which line stands between documents"
        )
    return int(held_out)


def _is_sampled(document: str, last_held_out: int, one_in: int) -> bool:
    number = _number(document)
    return number > last_held_out and number % one_in == 0
