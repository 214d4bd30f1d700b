"""Turns the user's file or folder of text or chats into training and validation sequences."""

from __future__ import annotations

import hashlib
import json
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

import numpy as np
import torch

from pushreduce.workloads.batches import Batch, Loaded, Request
from pushreduce.workloads.components.data_file import is_system_file, plain_name
from pushreduce.workloads.components.fingerprint import fingerprint
from pushreduce.workloads.fine_tuning.chats import (
    FORMS,
    PLAIN_TEMPLATE,
    holds_chats,
    read_chats,
    tokenise_chat,
)
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.language.documents import Documents, in_parts, is_named_as_json, largest_skipped
from pushreduce.workloads.language.holdout import Holdout

IGNORED = -100
"""The target of a position that does not count. It is the default of torch's cross-entropy."""

Example = tuple[np.ndarray, np.ndarray]
"""A sequence's tokens (int32), and for each whether the model is to predict it. The first is never predicted."""

MAX_BYTES = 10**9
"""The limit on the size of the data. Every rank tokenises all of it at the start."""
_VALIDATION_SHARE, _MAX_VALIDATION_CHATS, _MAX_VALIDATION_BYTES = 0.05, 1000, 10**6


class TokenSequences:
    """A `Source` of batches whose inputs and targets are int64 [batch, length], padded at the end."""

    def __init__(self, examples: Sequence[Example]) -> None:
        self.examples = examples

    def __len__(self) -> int:
        return len(self.examples)

    def __getitem__(self, request: Request) -> Loaded:
        chosen = [self.examples[row] for row in request.rows]
        shape = len(chosen), max(len(tokens) for tokens, _ in chosen) - 1
        inputs, targets = np.zeros(shape, np.int64), np.full(shape, IGNORED, np.int64)
        for row, (tokens, is_target) in enumerate(chosen):
            inputs[row, : len(tokens) - 1] = tokens[:-1]
            targets[row, : len(tokens) - 1] = np.where(is_target[1:], tokens[1:], IGNORED)
        return Loaded(Batch(torch.from_numpy(inputs), torch.from_numpy(targets)))

    def select(self, rows: np.ndarray) -> TokenSequences:
        return TokenSequences([self.examples[row] for row in rows])

    @property
    def num_targets(self) -> int:
        return sum(int(is_target[1:].sum()) for _, is_target in self.examples)

    def fingerprint(self) -> str:
        return fingerprint(*(part for example in self.examples for part in example))


@dataclass(frozen=True)
class Examples:
    train: TokenSequences
    validation: TokenSequences
    are_chats: bool
    warnings: list[str]


def read_examples(path: Path, settings: FineTuningSettings, tokenizer: Any) -> Examples:
    """Reads and tokenises the data. If it holds chats, a tokenizer without a chat template gets `PLAIN_TEMPLATE`.

    The split into training and validation depends only on the content.

    Raises:
        ValueError: The data is missing, damaged, too small or too large.
    """
    if not path.exists():
        raise ValueError(
            f"{path} does not exist: give the file or folder with your text or chats as --data-dir"
        )
    if settings.text_column is None:
        files = _files_in(path)
        candidates = [each for each in files if each == path or is_named_as_json(each)]
        if chat_files := [each for each in candidates if holds_chats(each)]:
            unused = [each for each in files if each not in chat_files]
            warnings = [
                f"{len(unused)} files in {path} hold no chats and are not used, such as {each}"
                for each in unused[:1]
            ]
            return _read_chats(chat_files, settings.sequence_length, tokenizer, warnings)
    try:
        return _read_text(Documents([path], column=settings.text_column), settings.sequence_length, tokenizer)
    except ValueError as error:
        hint = (
            f". For chats, leave --text-column out, use JSON Lines and {FORMS}"
            if "--column" in str(error)
            else ""
        )
        raise ValueError(_with_own_options(str(error)) + hint) from error


def _with_own_options(message: str) -> str:
    """Replaces the options of `prepare-text` in a message of its readers."""
    return message.replace(" and --separator", "").replace("--column", "--text-column")


def _files_in(path: Path) -> list[Path]:
    if not path.is_dir():
        return [path] if path.is_file() else []
    found = [
        each
        for each in path.rglob("*")
        if each.is_file() and not any(map(is_system_file, each.relative_to(path).parts))
    ]
    return sorted(each for each in found if plain_name(each) == each or not plain_name(each).is_file())


def _check_size(num_bytes: int) -> int:
    if num_bytes > MAX_BYTES:
        raise ValueError(
            f"the data has more than {MAX_BYTES / 1e9:g} GB, the limit for fine-tuning: use a part of it"
        )
    return num_bytes


def _read_chats(files: list[Path], length: int, tokenizer: Any, warnings: list[str]) -> Examples:
    _check_size(sum(each.stat().st_size for each in files))
    if not tokenizer.chat_template:
        tokenizer.chat_template = PLAIN_TEMPLATE
        warnings.append(
            'the model has no chat template, so turns start with "User:" and "Assistant:" on their own lines'
        )
    kept: list[tuple[bytes, Example]] = []
    counts: Counter[str] = Counter()
    num_bytes = 0
    for chat in (chat for file in files for chat in read_chats(file)):
        content = json.dumps(chat.messages, ensure_ascii=False).encode()
        num_bytes = _check_size(num_bytes + len(content))  # A compressed file grows.
        tokens, is_response = tokenise_chat(chat, tokenizer)
        if not is_response.any():
            counts["have no response, and are not used"] += 1
        elif not is_response[1 : length + 1].any():
            counts[f"have no response within --sequence-length {length}, and are not used"] += 1
        else:
            counts[f"are truncated to --sequence-length {length}"] += len(tokens) > length + 1
            example = tokens[: length + 1].copy(), is_response[: length + 1].copy()
            kept.append((hashlib.blake2b(content, digest_size=8).digest(), example))
    problems = [f"{count:,} chats {what}" for what, count in counts.items() if count]
    keys = sorted({key for key, _ in kept})  # Duplicates have one key, so they stay in one split.
    if len(keys) < 2:
        remedy = ": raise --sequence-length" if any("within" in each for each in problems) else ": add some"
        raise ValueError(
            "; ".join(["training and validation need at least 2 different chats", *problems]) + remedy
        )
    last_held_out = keys[min(math.ceil(_VALIDATION_SHARE * len(keys)), _MAX_VALIDATION_CHATS) - 1]
    train = TokenSequences([example for key, example in kept if key > last_held_out])
    validation = TokenSequences([example for key, example in kept if key <= last_held_out])
    return Examples(train, validation, True, warnings + problems)


def _read_text(documents: Documents, length: int, tokenizer: Any) -> Examples:
    _check_size(sum(each.stat().st_size for each in documents.files))
    num_characters = 0
    for part in (part for parts in in_parts(documents) for part in parts):
        num_characters = _check_size(num_characters + len(part))
    share = min(_VALIDATION_SHARE, _MAX_VALIDATION_BYTES / max(1, num_characters))
    parts = Holdout(in_parts(documents), share).assign(in_parts(documents))
    pieces: dict[str, list[np.ndarray]] = {"train": [], "validation": []}
    for (_, split), of_document in groupby(parts, key=lambda part: part[:2]):
        for _, _, text in of_document:
            tokens = tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]
            pieces[split].append(np.array(tokens, np.int32))
        pieces[split].append(np.array([tokenizer.eos_token_id], np.int32))
    # Some models expect every sequence to start with a special token.
    start = [each for each in tokenizer("a")["input_ids"][:1] if each == tokenizer.bos_token_id]
    train, validation = (TokenSequences(list(_split(each, start, length))) for each in pieces.values())
    if not (train and validation):
        raise ValueError("the text is too short to hold some of it out for validation: use more text")
    warnings = [f"{path}: {warning}" for path, warning in documents.warnings.items()]
    warnings += filter(None, [largest_skipped(documents.skipped)])
    return Examples(train, validation, False, list(map(_with_own_options, warnings)))


def _split(pieces: Iterable[np.ndarray], start: list[int], length: int) -> Iterator[Example]:
    """Yields sequences with up to `length` targets each. Without a `start` token, neighbours share one token."""
    tokens, prefix = np.concatenate([np.empty(0, np.int32), *pieces]), np.array(start, np.int32)
    is_target = np.ones(length + 1, bool)
    for first in range(0, len(tokens) + len(start) - 1, length):
        sequence = np.concatenate([prefix, tokens[first : first + length + 1 - len(start)]])
        yield sequence, is_target[: len(sequence)]
