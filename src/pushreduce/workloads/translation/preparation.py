"""Makes a corpus of its text, once: the vocabulary, the tokens that ranks map into memory, and a record of both.

Owns which training pairs are left out, and that what it writes is whole or not there. Reads the text three times, since
it may be larger than memory; its tokens, 2 bytes each, must fit.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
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

_MOST_LINES = 4_000_000
"""Of longer text every k-th pair makes the vocabulary, which keeps it in memory."""
_PAIRS_AT_ONCE = 10_000
_MOST_DAMAGED = 0.01
"""Share of pairs that are not UTF-8 text, above which it is the files that are wrong, and not some lines."""


@dataclass(frozen=True)
class Prepared:
    """What became of the training text."""

    folder: Path
    vocabulary_size: int
    num_pairs: int
    num_tokens: dict[str, int]
    """By language."""
    skipped: dict[str, int]
    """Pairs left out, by the reason."""


def prepare_corpus(
    directory: Path,
    *,
    source_language: str,
    target_language: str,
    vocabulary_size: int,
    max_tokens: int,
    max_length_ratio: float,
) -> Prepared:
    """Writes what `open_corpus` opens, beside the text in `directory`; shows progress on a terminal.

    Args:
        vocabulary_size: pieces, of both languages together.
        max_tokens: of a sentence; pairs with a longer one are left out.
        max_length_ratio: tokens of a pair's longer sentence by those of the shorter; others are left out.

    Raises:
        ValueError: one line with the remedy: a missing half, files that do not match, no usable pair, too little text
            for the vocabulary, no space.
    """
    languages = (source_language, target_language)
    texts = [find_text(directory, "train", language) for language in languages]
    num_pairs = _count_pairs(*texts)
    folder = tokens_folder(directory, languages)
    try:
        with atomic_directory(folder, replace=True) as new:
            every = -(-2 * num_pairs // _MOST_LINES)
            pairs = islice(_bar(read_pairs(*texts), "vocabulary", num_pairs), 0, None, every)
            lines = (line for pair in pairs for line in pair if line)
            train_vocabulary(lines, new / VOCABULARY, size=vocabulary_size)
            vocabulary = Vocabulary(new / VOCABULARY)
            halves, skipped = _tokenise(
                _bar(read_pairs(*texts), "tokens", num_pairs), vocabulary, max_tokens, max_length_ratio
            )
            if len(halves[0]) == 0:
                reason = max(skipped, key=lambda reason: skipped[reason])
                raise ValueError(f"no pair of {texts[0]} and {texts[1]} can be used: in most {reason}")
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
            f"{folder} cannot be written ({error.strerror or error}): make room, or correct its rights"
        ) from error
    return prepared


def _count_pairs(source: Path, target: Path) -> int:
    num_pairs = num_damaged = 0
    for pair in _bar(read_pairs(source, target), "reading"):
        num_pairs += 1
        num_damaged += None in pair
    if num_pairs == 0:
        raise ValueError(f"{source} and {target} are empty: get them anew")
    if num_damaged > _MOST_DAMAGED * num_pairs:
        raise ValueError(
            f"{source} and {target}: {num_damaged} of {num_pairs} pairs are not UTF-8 text: convert the files"
        )
    return num_pairs


def _tokenise(
    pairs: Iterable[tuple[str | None, str | None]],
    vocabulary: Vocabulary,
    max_tokens: int,
    max_length_ratio: float,
) -> tuple[tuple[Sentences, Sentences], Counter[str]]:
    """The tokens of all pairs that can be used, and of how many others what is true."""
    skipped: Counter[str] = Counter()
    tokens: tuple[list[np.ndarray], list[np.ndarray]] = ([], [])
    lengths: list[np.ndarray] = []
    rest = iter(pairs)
    while chunk := list(islice(rest, _PAIRS_AT_ONCE)):
        text = [pair for pair in chunk if None not in pair]
        skipped["a line is not UTF-8 text"] += len(chunk) - len(text)
        halves = [vocabulary.encode([pair[side] or "" for pair in text]) for side in (0, 1)]
        of_chunk = np.array([[len(sentence) for sentence in half] for half in halves], dtype=np.int64)
        shorter, longer = of_chunk.min(axis=0), of_chunk.max(axis=0)
        usable = np.ones(len(text), dtype=bool)
        for reason, is_so in (
            ("a sentence is empty", shorter == 0),
            (f"a sentence has over {max_tokens} tokens", longer > max_tokens),
            (
                f"one sentence has over {max_length_ratio:g} times the tokens",
                longer > max_length_ratio * shorter,
            ),
        ):
            skipped[reason] += int((usable & is_so).sum())
            usable &= ~is_so
        for half, of_half, parts in zip(halves, of_chunk, tokens, strict=True):
            kept = join([half[i] for i in np.flatnonzero(usable)], of_half[usable], vocabulary.token_type)
            parts.append(kept.tokens)  # one array: millions of small ones would take more than their tokens
        lengths.append(of_chunk[:, usable])
    source, target = (
        join(parts, of_half, vocabulary.token_type)
        for parts, of_half in zip(tokens, np.concatenate(lengths, axis=1), strict=True)
    )
    return (source, target), skipped


def _write_record(folder: Path, prepared: Prepared, texts: Iterable[Path]) -> None:
    """What belongs together, for `open_corpus`, and for people what became of the text."""
    record = {
        "files": {path.name: fingerprint_of(path) for path in sorted(folder.iterdir())},
        "texts": {path.name: fingerprint_of(path) for path in texts},
        "num_pairs": prepared.num_pairs,
        "num_tokens": prepared.num_tokens,
        "skipped": prepared.skipped,
    }
    write_atomically(folder / RECORD, json.dumps(record, indent=2).encode())


def _bar(pairs: Iterable[Any], title: str, total: int | None = None) -> Iterable[Any]:
    return tqdm(pairs, desc=title, total=total, unit=" pairs", unit_scale=True, disable=None, leave=False)
