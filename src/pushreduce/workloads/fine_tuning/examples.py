"""Turns the user's text or chats into training and validation sequences."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any

import numpy as np

from pushreduce.workloads.components.fingerprint import fingerprint
from pushreduce.workloads.fine_tuning import cache, chat_examples, text_examples
from pushreduce.workloads.fine_tuning.chats import holds_chats
from pushreduce.workloads.fine_tuning.rows import is_named_as_table, kind_of
from pushreduce.workloads.fine_tuning.sequences import TokenSequences
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.fine_tuning.sources import (
    Source,
    Splits,
    bytes_of,
    divide,
    open_source,
    unused_data,
)
from pushreduce.workloads.fine_tuning.templates import PLAIN_TEMPLATE
from pushreduce.workloads.language.documents import is_document

_Write = Callable[[Path], dict[str, Any]]
"""Writes the splits into a folder, as `_open` reads them, and returns further fields of `Examples`."""
_OF_DATA = (
    "sequence_length",
    "text_column",
    "messages_column",
    "prompt_column",
    "response_column",
    "packing",
)


@dataclass(frozen=True)
class Totals:
    """The counts and checksums that only a pass over all sequences can find."""

    num_targets: int
    """The number of tokens that are learnt in an epoch."""
    checksums: tuple[str, str]
    largest_token: int
    longest_row: int
    """The index of the longest training sequence."""

    @classmethod
    def of(cls, train: TokenSequences, validation: TokenSequences) -> Totals:
        lengths = np.fromiter((len(tokens) for tokens, _ in train.examples), np.int64)
        return cls(
            train.num_targets,
            (train.fingerprint(), validation.fingerprint()),
            max(int(tokens.max()) for split in (train, validation) for tokens, _ in split.examples),
            int(lengths.argmax()),
        )


@dataclass(frozen=True)
class Examples:
    train: TokenSequences
    validation: TokenSequences
    are_chats: bool
    warnings: list[str]
    totals: Totals
    stop_token: int | None
    """The token that ends a response."""
    notes: list[str]
    """Lines for the user that say which files serve for what."""
    unused_data: list[str]


def read_examples(
    path: Path, settings: FineTuningSettings, tokenizer: Any, max_length: int | None = None
) -> Examples:
    """Reads and tokenises the data. If it holds chats, a tokenizer without a chat template gets `PLAIN_TEMPLATE`.

    Without validation files, the split into training and validation depends only on the content.

    Args:
        max_length: The largest number of tokens that the model takes, if it has a limit.

    Raises:
        ValueError: The data is missing, damaged, too small, too long for the model or of another kind.
    """
    source = open_source(path, "--data-dir")
    warnings = list[str]()
    files = _chat_files(source, settings, warnings) if settings.text_column is None else []
    are_chats = bool(files)
    select = _chat_files if are_chats else text_examples.select_files
    files = files or select(source, settings, warnings)
    splits = divide({file: source.names.get(file, file.name) for file in files})
    if not splits.train:
        raise ValueError(
            f"{path} has only validation and test files: give the file to train on as --data-dir"
        )
    roles = {"named as a test split": splits.test, "in none of the named splits": splits.other}
    warnings += [
        _listing(files, source, f"{role}, and not trained on") for role, files in roles.items() if files
    ]
    unused = list(unused_data(source, splits, settings.validation_data, are_chats=are_chats))
    if settings.validation_data is not None:
        splits, source = _with_validation(splits, Path(settings.validation_data), select, settings, warnings)
    notes = [_listing(splits.validation, source, "used only for validation")] if splits.validation else []
    if are_chats and not tokenizer.chat_template:
        tokenizer.chat_template = PLAIN_TEMPLATE
        warnings.append(
            'the model has no chat template, so turns start with "User:" and "Assistant:" on their own lines'
        )
    write = partial(
        chat_examples.write if are_chats else text_examples.write, splits, settings, tokenizer, max_length
    )
    options = [
        [[str(file.absolute()) for file in split] for split in splits[:2]],  # The warnings name them.
        [getattr(settings, name) for name in _OF_DATA],
        _describe(tokenizer),
        max_length,
    ]
    folder, facts = cache.cached([*splits.train, *splits.validation], options, partial(_fill, write))
    totals = Totals(**facts["totals"] | {"checksums": tuple(facts["totals"]["checksums"])})
    warnings += facts["warnings"]
    unused += facts.get("unused_data", [])
    return Examples(*_open(folder), are_chats, warnings, totals, facts.get("stop_token"), notes, unused)


def _chat_files(source: Source, settings: FineTuningSettings, warnings: list[str]) -> list[Path]:
    candidates = [file for file in source.names if source.folder is None or is_named_as_table(file)]
    has_columns = settings.messages_column or settings.prompt_column or settings.response_column
    if not has_columns and bytes_of(file for file in source.names if is_document(file)) > bytes_of(
        candidates
    ):
        # A small table among a user's notes is not the data, unless it is JSON.
        candidates = [file for file in candidates if source.folder is None or kind_of(file) == "json"]
    files = []
    errors = {}
    for file in candidates:
        try:
            if holds_chats(file, settings):
                files.append(file)
        except ValueError as error:
            errors[file] = error
    for file, problem in errors.items():  # Beside chats, a table of another format is something else.
        if not files or kind_of(file) in ("json", *map(kind_of, files)):
            raise problem
    if files and (unused := [file for file in source.names if file not in files]):
        warnings.append(_listing(unused, source, "not used, because it holds no chats"))
    return files


def _with_validation(
    splits: Splits,
    path: Path,
    select: Callable[..., list[Path]],
    settings: FineTuningSettings,
    warnings: list[str],
) -> tuple[Splits, Source]:
    source = open_source(path, "--validation-data")
    files = select(source, settings, warnings)
    its = divide({file: source.names.get(file, file.name) for file in files})
    if not (validation := its.validation or its.test or its.train):
        raise ValueError(
            f"--validation-data {path} holds no chats, but --data-dir does: give data of the same kind"
        )
    train = [file for file in splits.train if not any(map(file.samefile, validation))]
    if not train:
        raise ValueError(f"--validation-data {path} is also all of the training data: give another file")
    return Splits(train, validation, [], []), source


def _listing(files: list[Path], source: Source, role: str) -> str:
    first = files[0] if source.folder or len(source.names) == 1 else f"the split {source.names[files[0]]!r}"
    others = {1: "", 2: f", like {files[-1].name}"}.get(len(files), f", like {len(files) - 1} further files")
    return f"{first} is {role}{others}"


def _describe(tokenizer: Any) -> list[object]:
    state = tokenizer.backend_tokenizer.to_str().encode()
    libraries = map(version, ("transformers", "tokenizers", "trl"))
    return [fingerprint(state), tokenizer.special_tokens_map, tokenizer.chat_template, *libraries]


def _fill(write: _Write, folder: Path) -> Any:
    facts = write(folder)
    return facts | {"totals": vars(Totals.of(*_open(folder)))}


def _open(folder: Path) -> tuple[TokenSequences, TokenSequences]:
    """Opens the training and validation sequences in a folder of the cache.

    A split is a file of its own, or else a list of rows in the file that both share.
    """
    train, validation = (
        cache.read_sequences(own)
        if (own := folder / f"{split}.arrow").exists()
        else cache.read_sequences(folder / "all.arrow").select(
            np.load(folder / f"{split}.npy", mmap_mode="r")
        )
        for split in ("train", "validation")
    )
    return train, validation
