"""A corpus of sentences and their translations, as a rank opens it: training tokens mapped from files, not read.

Owns the files that `preparation.py` makes once, and the check that they still belong together. Which pairs make up a
batch is in `batches.py`.
"""

from __future__ import annotations

import hashlib
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from pushreduce.workloads.components.vocabulary import VOCABULARY, Vocabulary
from pushreduce.workloads.translation.text import find_text, read_references

RECORD = "record.json"
_NUM_BLOCKS, _BLOCK_BYTES = 64, 1 << 14


@dataclass(frozen=True)
class Sentences:
    """Tokens of sentences one after another, without special ones; of training text memory-mapped."""

    tokens: np.ndarray
    """[total], unsigned integers."""
    starts: np.ndarray
    """Where each sentence begins, and the last ends: int64 [n + 1]."""

    def __len__(self) -> int:
        return len(self.starts) - 1

    def __getitem__(self, i: int) -> np.ndarray:
        return self.tokens[self.starts[i] : self.starts[i + 1]]

    @property
    def lengths(self) -> np.ndarray:
        """Tokens of every sentence, int64 [n]."""
        return np.diff(self.starts)


@dataclass(frozen=True)
class Corpus:
    """Sentence i of the source and of the target belong together."""

    vocabulary: Vocabulary
    """Of both languages."""
    train: tuple[Sentences, Sentences]
    """Source, target."""
    validation: tuple[Sentences, Sentences]
    references: list[str]
    """The validation targets as they stand in the file, for BLEU."""


def open_corpus(
    directory: Path, *, source_language: str, target_language: str, validation_set: str
) -> Corpus:
    """The corpus in `directory`, prepared by `scripts/prepare_translation`; its validation text is read here.

    Args:
        source_language: by which its files' names end: en.
        target_language: likewise.
        validation_set: what they are called before that: newstest2013.

    Raises:
        ValueError: one line with the remedy: not prepared, files of different makings, text changed since, a missing
            half, validation files that do not match or are empty.
    """
    languages = (source_language, target_language)
    folder = tokens_folder(directory, languages)
    again = f"run scripts/prepare_translation {directory} again"
    record = _read_record(folder, directory, languages)
    for name, fingerprint in record["files"].items():
        if not (folder / name).is_file() or fingerprint_of(folder / name) != fingerprint:
            raise ValueError(
                f"{folder / name} is missing or of another making than {RECORD} beside it: {again}"
            )
    for name, fingerprint in record["texts"].items():  # who has copied the tokens only needs no training text
        if (directory / name).is_file() and fingerprint_of(directory / name) != fingerprint:
            raise ValueError(f"{directory / name} has changed since its tokens were made: {again}")
    vocabulary = Vocabulary(folder / VOCABULARY)
    source, target = (find_text(directory, validation_set, language) for language in languages)
    source_lines, references = read_references(source, target)
    return Corpus(
        vocabulary=vocabulary,
        train=(_map(folder, source_language), _map(folder, target_language)),
        validation=(_encode(vocabulary, source_lines), _encode(vocabulary, references)),
        references=references,
    )


def tokens_folder(directory: Path, languages: tuple[str, str]) -> Path:
    """Where the tokens of the corpus in `directory` are."""
    return directory / f"tokens.{'-'.join(languages)}"


def token_files(language: str) -> tuple[str, str]:
    """The names of the files that hold `tokens` and `starts` of the training text."""
    return f"train.{language}.npy", f"train.{language}.starts.npy"


def join(parts: list[np.ndarray], lengths: np.ndarray, dtype: np.dtype[Any]) -> Sentences:
    """Sentences of such lengths, whose tokens are in `parts`, one or many in each."""
    starts = np.concatenate([[0], np.cumsum(lengths, dtype=np.int64)])
    return Sentences(np.concatenate([np.empty(0, np.int64), *parts], dtype=dtype, casting="unsafe"), starts)


def fingerprint_of(path: Path) -> str:
    """Tells files apart by their size and up to a megabyte from all over them: every rank looks, at every start.

    Raises:
        ValueError: the file cannot be read.
    """
    try:
        with open(path, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            digest = hashlib.sha256(str(size).encode())
            for k in range(_NUM_BLOCKS):
                file.seek(max(k * _BLOCK_BYTES, (size - _BLOCK_BYTES) * k // (_NUM_BLOCKS - 1)))
                digest.update(file.read(_BLOCK_BYTES))
    except OSError as error:
        raise ValueError(f"{path} cannot be read ({error.strerror}): correct its rights") from error
    return digest.hexdigest()[:16]


def _read_record(folder: Path, directory: Path, languages: tuple[str, str]) -> dict[str, dict[str, str]]:
    try:
        record = json.loads((folder / RECORD).read_text(encoding="utf-8"))
        return {name: dict(record[name]) for name in ("files", "texts")}
    except OSError as error:
        options = "--source-language {} --target-language {}".format(*languages)
        raise ValueError(
            f"no prepared corpus in {folder}: run scripts/prepare_translation {directory} {options}"
        ) from error
    except (ValueError, KeyError, TypeError) as error:
        raise ValueError(
            f"{folder / RECORD} is damaged: run scripts/prepare_translation {directory} again"
        ) from error


def _map(folder: Path, language: str) -> Sentences:
    tokens, starts = (np.load(folder / name, mmap_mode="r") for name in token_files(language))
    return Sentences(tokens, starts)


def _encode(vocabulary: Vocabulary, lines: list[str]) -> Sentences:
    sentences = vocabulary.encode(lines)
    return join(sentences, np.array([len(sentence) for sentence in sentences]), vocabulary.token_type)
