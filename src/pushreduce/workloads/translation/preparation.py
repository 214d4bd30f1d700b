"""Prepares a parallel corpus once: a subword vocabulary, the token files that ranks memory-map and a record of both.

This module filters the training pairs and writes its output atomically. It reads the text three times, because the text
may be larger than memory. The tokens, at 2 bytes each, must fit in memory.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import batched, islice
from pathlib import Path
from typing import Any

import numpy as np
from tqdm import tqdm

from pushreduce.settings.atomic_file import atomic_directory, write_atomically
from pushreduce.workloads.components.vocabulary import VOCABULARY, Vocabulary, train_vocabulary
from pushreduce.workloads.translation.corpus import (
    RECORD,
    Sentences,
    fingerprint_of,
    join,
    token_files,
    tokens_folder,
)
from pushreduce.workloads.translation.text import find_text, read_pairs

_MAX_VOCABULARY_LINES = 4_000_000
"""The maximum number of lines for training the vocabulary, which holds them in memory. Longer text is subsampled."""
_PAIRS_PER_CHUNK = 10_000
_MAX_INVALID_FRACTION = 0.01
"""The fraction of pairs that may be invalid UTF-8. Above it, the files are assumed to have the wrong encoding."""


@dataclass(frozen=True)
class Prepared:
    """A summary of the prepared training text."""

    folder: Path
    vocabulary_size: int
    num_pairs: int
    num_tokens: dict[str, int]
    """The number of tokens by language."""
    skipped: dict[str, int]
    """The number of skipped pairs by reason."""


def prepare_corpus(
    directory: Path,
    *,
    source_language: str,
    target_language: str,
    vocabulary_size: int,
    max_tokens: int,
    max_length_ratio: float,
) -> Prepared:
    """Writes the files that `open_corpus` reads next to the text in `directory`, showing progress on a terminal.

    Args:
        vocabulary_size: The size of the joint subword vocabulary of both languages.
        max_tokens: The maximum number of tokens in a sentence. Pairs with a longer sentence are skipped.
        max_length_ratio: The maximum ratio of the token counts of a pair's sentences. Pairs above it are skipped.

    Raises:
        ValueError: One language is missing, the files do not match, no pair is usable, the text is too small for the
            vocabulary, or the output cannot be written.
    """
    languages = (source_language, target_language)
    texts = [find_text(directory, "train", language) for language in languages]
    num_pairs = _count_pairs(*texts)
    folder = tokens_folder(directory, languages)
    try:
        with atomic_directory(folder, replace=True) as new:
            every = -(-2 * num_pairs // _MAX_VOCABULARY_LINES)
            pairs = islice(_with_progress(read_pairs(*texts), "vocabulary", num_pairs), 0, None, every)
            lines = (line for pair in pairs for line in pair if line)
            train_vocabulary(lines, new / VOCABULARY, size=vocabulary_size)
            vocabulary = Vocabulary(new / VOCABULARY)
            halves, skipped = _tokenise(
                _with_progress(read_pairs(*texts), "tokens", num_pairs),
                vocabulary,
                max_tokens,
                max_length_ratio,
            )
            if len(halves[0]) == 0:
                reason = max(skipped, key=lambda reason: skipped[reason])
                raise ValueError(
                    f"no pair in {texts[0]} and {texts[1]} is usable, mostly because {reason}: check the files, "
                    "--max-tokens and --max-length-ratio"
                )
            for language, half in zip(languages, halves, strict=True):
                for file, array in zip(token_files(language), (half.tokens, half.starts), strict=True):
                    np.save(new / file, array)
            prepared = Prepared(
                folder,
                vocabulary.size,
                len(halves[0]),
                {language: len(half.tokens) for language, half in zip(languages, halves, strict=True)},
                {reason: count for reason, count in skipped.items() if count},
            )
            _write_record(new, prepared, texts)
    except OSError as error:
        raise ValueError(
            f"{folder} cannot be written ({error.strerror or error}): free some disk space, or check its permissions"
        ) from error
    return prepared


def _count_pairs(source: Path, target: Path) -> int:
    num_pairs = num_damaged = 0
    for pair in _with_progress(read_pairs(source, target), "reading"):
        num_pairs += 1
        num_damaged += None in pair
    if num_pairs == 0:
        raise ValueError(f"{source} and {target} are empty: download them again")
    if num_damaged > _MAX_INVALID_FRACTION * num_pairs:
        raise ValueError(
            f"{source} and {target}: {num_damaged} of {num_pairs} pairs are not UTF-8 text: convert the files to UTF-8"
        )
    return num_pairs


def _tokenise(
    pairs: Iterable[tuple[str | None, str | None]],
    vocabulary: Vocabulary,
    max_tokens: int,
    max_length_ratio: float,
) -> tuple[tuple[Sentences, Sentences], Counter[str]]:
    """Returns the tokens of all usable pairs, and the number of skipped pairs by reason."""
    skipped: Counter[str] = Counter()
    tokens: tuple[list[np.ndarray], list[np.ndarray]] = ([], [])
    lengths: list[np.ndarray] = []
    for chunk in batched(pairs, _PAIRS_PER_CHUNK, strict=False):
        text = [pair for pair in chunk if None not in pair]
        skipped["a line is not UTF-8 text"] += len(chunk) - len(text)
        halves = [vocabulary.encode([pair[side] or "" for pair in text]) for side in (0, 1)]
        chunk_lengths = np.array([[len(sentence) for sentence in half] for half in halves], dtype=np.int64)
        shorter = chunk_lengths.min(axis=0)
        longer = chunk_lengths.max(axis=0)
        usable = np.ones(len(text), dtype=bool)
        for reason, applies in (
            ("a sentence is empty", shorter == 0),
            (f"a sentence has over {max_tokens} tokens", longer > max_tokens),
            (
                f"one sentence has over {max_length_ratio:g} times the tokens",
                longer > max_length_ratio * shorter,
            ),
        ):
            skipped[reason] += int((usable & applies).sum())
            usable &= ~applies
        for half, side_lengths, parts in zip(halves, chunk_lengths, tokens, strict=True):
            kept = join(
                [half[i] for i in np.flatnonzero(usable)], side_lengths[usable], vocabulary.token_type
            )
            # One array per chunk is kept, because millions of small arrays would take more memory than their tokens.
            parts.append(kept.tokens)
        lengths.append(chunk_lengths[:, usable])
    source, target = (
        join(parts, side_lengths, vocabulary.token_type)
        for parts, side_lengths in zip(tokens, np.concatenate(lengths, axis=1), strict=True)
    )
    return (source, target), skipped


def _write_record(folder: Path, prepared: Prepared, texts: Iterable[Path]) -> None:
    """Writes the file fingerprints that `open_corpus` checks, and a summary of the preparation for the user."""
    record = {
        "files": {path.name: fingerprint_of(path) for path in sorted(folder.iterdir())},
        "texts": {path.name: fingerprint_of(path) for path in texts},
        "num_pairs": prepared.num_pairs,
        "num_tokens": prepared.num_tokens,
        "skipped": prepared.skipped,
    }
    write_atomically(folder / RECORD, json.dumps(record, indent=2).encode())


def _with_progress(pairs: Iterable[Any], title: str, total: int | None = None) -> Iterable[Any]:
    return tqdm(pairs, desc=title, total=total, unit=" pairs", unit_scale=True, disable=None, leave=False)
