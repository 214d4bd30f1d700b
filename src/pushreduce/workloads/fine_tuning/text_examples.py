"""Tokenises text into the cache. Its documents are joined by the end-of-sequence token and split into sequences."""

from __future__ import annotations

import reprlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import groupby, islice
from pathlib import Path
from typing import Any

import numpy as np

from pushreduce.settings.error_text import listed
from pushreduce.workloads.components.csv_file import MissingColumnError
from pushreduce.workloads.fine_tuning import cache
from pushreduce.workloads.fine_tuning.chats import FORMS
from pushreduce.workloads.fine_tuning.forms import (
    as_argument,
    is_filled,
    likely_columns,
    plain,
    refuse_other_kinds,
)
from pushreduce.workloads.fine_tuning.progress import shown
from pushreduce.workloads.fine_tuning.rows import is_named_as_table, kind_of, read_rows
from pushreduce.workloads.fine_tuning.sequences import Example
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.fine_tuning.sources import Source, Splits
from pushreduce.workloads.fine_tuning.templates import start_tokens
from pushreduce.workloads.language.documents import Documents, is_arrow, is_document, largest_skipped
from pushreduce.workloads.language.holdout import Holdout

_VALIDATION_SHARE = 0.05
_MAX_VALIDATION_CHARACTERS = 10**6
_outline = reprlib.Repr()
_outline.maxlevel = 2
_outline.maxlist = 1


def select_files(source: Source, settings: FineTuningSettings, warnings: list[str]) -> list[Path]:
    """Returns the files that hold text, and adds warnings about what is left out. Raises ValueError."""
    column = plain(settings.text_column or "text")
    tables = {
        path: (place, {plain(name): value for name, value in row.items()})
        for path in source.names
        if is_named_as_table(path)
        for place, row in _first_row(path, column, is_needed=source.folder is None)
    }
    has_documents = any(map(is_document, source.names))
    rows = list(tables.values())
    if source.folder is None and not rows:
        _refuse_empty_tables(source.names)
    first_place, first_row = rows[0] if rows else ("", {})
    chat_columns = [settings.messages_column, *(settings.prompt_column or ()), settings.response_column]
    for name in filter(None, chat_columns):
        if rows and plain(name) not in first_row:
            raise ValueError(f"{MissingColumnError(first_place, name, first_row)}: correct the option")
    if any(chat_columns):
        raise ValueError(
            "the data does not have the columns of a chat: give --messages-column, or both --prompt-column and "
            "--response-column"
        )
    if settings.text_column is None:  # A user who names the column means to learn only that.
        checked = [(place, row) for place, row in rows if column in row]
        if not checked and not has_documents:
            checked = rows[:1]
        for place, row in checked:
            refuse_other_kinds(row, [column], place)
        if rows and source.folder is None and column not in first_row:
            raise _unknown_columns(first_place, first_row, is_csv=kind_of(next(iter(tables))) == "csv")
    filled = {name for _, row in rows if column in row for name in row if is_filled(row[name])}
    if unused := filled - {column}:
        warnings.append(
            f"only the column {column!r} is used, and not {listed(map(repr, sorted(unused)), 'and')}"
        )
    with_text = [path for path, (_, row) in tables.items() if column in row]
    arrow_files = [file for file in source.names if is_arrow(file)]
    if arrow_files and not has_documents and all(map(is_arrow, with_text)):
        return arrow_files
    saved = [file for file in with_text if is_arrow(file)]
    with _with_own_options():
        documents = Documents(
            [source.folder, *saved] if source.folder else [*source.names], column=settings.text_column
        )
    folders = {file.parent for file in saved}  # The metadata beside Arrow files is not worth a warning.
    skipped = {
        path: reason
        for path, reason in documents.skipped.items()
        if path in source.names or path.parent not in folders
    }
    warnings += map(_translated, filter(None, [largest_skipped(skipped)]))
    return documents.files


def _refuse_empty_tables(paths: Iterable[Path]) -> None:
    for path in filter(is_named_as_table, paths):
        try:
            is_empty = next(read_rows(path, any), None) is None
        except ValueError:  # `Documents` says what is wrong with it.
            is_empty = False
        if is_empty:
            raise ValueError(f"{path} has no rows: give a file with text or chats")


def _unknown_columns(place: str, row: dict[str, Any], *, is_csv: bool) -> ValueError:
    """Shows a row that is neither text nor a chat, with the options that could read it."""
    found = ", ".join(f"{name[:40]!r}: {_outline.repr(value)}" for name, value in islice(row.items(), 12))
    texts = list(map(as_argument, names := likely_columns(row)))
    remedies = [f"--prompt-column {texts[0]} --response-column {texts[-1]}"] if len(texts) > 1 else []
    remedies += [f"--text-column {as_argument(max(names, key=lambda name: len(row[name])))}"] if texts else []
    options = (
        f"name the columns to learn, for example with {' or '.join(remedies)}. Otherwise, "
        if remedies
        else ""
    )
    # Naming the cells of a first row that is data would leave that row out.
    header = (
        "if the file has no header, add a first line with names such as prompt and response. If it has one, "
    )
    if is_csv:
        options = header + options
    return ValueError(f"{place} is neither text nor a chat that can be read ({found}): {options}{FORMS}")


def _first_row(path: Path, column: str, *, is_needed: bool) -> list[tuple[str, dict[str, Any]]]:
    try:
        place, row = next(
            read_rows(path, lambda names: len(names) > 1 or column in map(plain, names)), ("", None)
        )
    except ValueError:  # A folder's tables may be something else, and `Documents` says why it skips them.
        if is_needed and kind_of(path) != "csv":
            raise
        return []
    return [(place, row)] if isinstance(row, dict) else []


def write(
    splits: Splits, settings: FineTuningSettings, tokenizer: Any, max_length: int | None, folder: Path
) -> dict[str, Any]:
    """Writes the sequences into `folder`, and returns the warnings. Raises ValueError."""
    with _with_own_options():
        texts = [Documents(files, column=settings.text_column) for files in splits[:2] if files]
        holdout = None
        if not splits.validation:
            num_characters = sum(len(part) for parts in texts[0].in_parts() for part in parts)
            share = min(_VALIDATION_SHARE, _MAX_VALIDATION_CHARACTERS / max(1, num_characters))
            holdout = Holdout(texts[0].in_parts(), share)
        for split, text in (("train", texts[0]), ("validation", texts[-1])):
            documents = text.in_parts() if holdout is None else _of_split(holdout, text, split)
            pieces = shown(_tokens_of(documents, tokenizer), "documents")
            sequences = _cut(pieces, start_tokens(tokenizer), settings.length_to_fill(max_length))
            cache.write_examples(path := folder / f"{split}.arrow", sequences)
            if not cache.read_sequences(path):
                raise ValueError("the text is too short to hold some of it out for validation: use more text")
    warnings = [_translated(warning) for text in texts for warning in _warnings_of(text)]
    if settings.packing:
        warnings.append("--packing has no effect on text, which fills its sequences")
    return {"warnings": warnings}


def _warnings_of(text: Documents) -> list[str]:
    found = [f"{path}: {warning}" for path, warning in text.warnings.items()]
    return [*found, *filter(None, [largest_skipped(text.skipped)])]


def _of_split(holdout: Holdout, text: Documents, split: str) -> Iterator[Iterator[str]]:
    for (_, its_split), parts in groupby(holdout.assign(text.in_parts()), key=lambda part: part[:2]):
        if its_split == split:
            yield (part for _, _, part in parts)


def _tokens_of(documents: Iterable[Iterable[str]], tokenizer: Any) -> Iterator[list[int]]:
    for parts in documents:
        tokens: list[int] = []
        for part in parts:
            if tokens:
                yield tokens
            tokens = tokenizer(part, add_special_tokens=False, verbose=False)["input_ids"]
        yield [*tokens, tokenizer.eos_token_id]


def _cut(pieces: Iterable[list[int]], start: list[int], length: int) -> Iterator[Example]:
    """Yields sequences with up to `length` targets each. Without a `start` token, neighbours share one token."""
    size = length + 1 - len(start)
    waiting = list[int]()

    def example(tokens: list[int]) -> Example:
        return np.array(start + tokens, np.int32), np.ones(len(start) + len(tokens), bool)

    for piece in pieces:
        waiting += piece
        firsts = range(0, len(waiting) - size + 1, length)
        yield from (example(waiting[first : first + size]) for first in firsts)
        del waiting[: len(firsts) * length]
    if len(start) + len(waiting) > 1:
        yield example(waiting)


@contextmanager
def _with_own_options() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        hint = (
            f". For chats, give --prompt-column and --response-column, or {FORMS}"
            if "--column" in str(error)
            else ""
        )
        raise ValueError(_translated(str(error)) + hint) from error


def _translated(message: str) -> str:
    """Replaces the options of `prepare-text` in a message of its readers."""
    return message.replace(" and --separator", "").replace("--column", "--text-column")
