"""Keeps tokenised data in the cache of `datasets`, so that a host tokenises it once and no rank holds it in memory."""

from __future__ import annotations

import fcntl
import hashlib
import json
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import batched
from pathlib import Path
from typing import Any

import datasets
import pyarrow

from pushreduce.settings.atomic_file import write_atomically
from pushreduce.workloads.fine_tuning.sequences import Example, TokenSequences

_SCHEMA = pyarrow.schema(
    {"tokens": pyarrow.list_(pyarrow.int32()), "is_target": pyarrow.list_(pyarrow.bool_())}
)
_ROWS_AT_ONCE = 1000
"""The number of examples that are written to the cache at once.

It is also the number of chats among which TRL looks for those that fill a sequence.
"""
_FACTS = "facts.json"


def cached(
    files: Iterable[Path], options: object, fill: Callable[[Path], dict[str, Any]]
) -> tuple[Path, Any]:
    """Returns a folder that `fill` has written for the files' content and the options, and the facts that it returned.

    One process of a host calls `fill`, and the others wait for it.

    Raises:
        ValueError: The cache cannot be written, or `fill` has raised that.
    """
    # This package's own code is part of the key, so that no release reads what another has tokenised.
    packages = (Path(__file__).parents[1] / name for name in ("components", "fine_tuning", "language"))
    code = [path for package in packages for path in sorted(package.glob("*.py"))]
    key = hashlib.sha256(repr([options, *map(_digest_of, [*files, *code])]).encode()).hexdigest()[:32]
    folder = Path(datasets.config.HF_DATASETS_CACHE) / "pushreduce" / key
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with folder.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if (facts := _facts_in(folder)) is None:
                facts = _fill(folder, fill)
    except OSError as error:
        raise ValueError(
            f"the tokens cannot be cached in {folder.parent} ({error.strerror or error}): free some space, or set "
            "HF_DATASETS_CACHE to another folder"
        ) from error
    return folder, facts


def _digest_of(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def _sizes_in(folder: Path) -> dict[str, int]:
    return {path.name: path.stat().st_size for path in folder.iterdir() if path.name != _FACTS}


def _facts_in(folder: Path) -> Any:
    """Returns None unless the folder is complete. A crash or a cleaner of old files may have left a part of it."""
    try:
        sizes, facts = json.loads((folder / _FACTS).read_bytes())
    except FileNotFoundError, ValueError:
        return None
    return facts if sizes == _sizes_in(folder) else None


def _fill(folder: Path, fill: Callable[[Path], dict[str, Any]]) -> Any:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    try:
        facts = fill(folder)
        write_atomically(folder / _FACTS, json.dumps([_sizes_in(folder), facts]).encode())
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        raise
    return facts


def write_examples(path: Path, examples: Iterable[Example], *, packed_length: int | None = None) -> None:
    """Writes the examples as they come. With `packed_length`, TRL puts as many into each row as fit."""
    schema = _SCHEMA
    tables: Iterator[pyarrow.Table] = map(_table_of, batched(examples, _ROWS_AT_ONCE, strict=False))
    if packed_length is not None:
        schema = schema.append(pyarrow.field("seq_lengths", pyarrow.list_(pyarrow.int32())))
        tables = (_packed(table, packed_length).cast(schema) for table in tables)
    with pyarrow.ipc.new_stream(str(path), schema) as writer:
        for table in tables:
            writer.write_table(table.replace_schema_metadata())


def _table_of(examples: Sequence[Example]) -> pyarrow.Table:
    return pyarrow.table(list(map(list, zip(*examples, strict=True))), schema=_SCHEMA)


def _packed(table: pyarrow.Table, length: int) -> pyarrow.Table:
    from trl.data_utils import pack_dataset  # A rank that finds its tokens in the cache needs no TRL.

    had_bars = datasets.is_progress_bar_enabled()
    datasets.disable_progress_bar()
    try:
        # Without a fingerprint, `datasets` pickles the whole table to compute one, which fails with some pyarrows.
        dataset = datasets.Dataset(table, fingerprint="unpacked")
        return pack_dataset(dataset, length, "bfd").data.table
    finally:
        if had_bars:
            datasets.enable_progress_bar()


def read_sequences(path: Path) -> TokenSequences:
    """Returns the result of `write_examples`, which stays on the disk."""
    table = datasets.Dataset.from_file(str(path)).data
    lengths = _Rows(table, "seq_lengths") if "seq_lengths" in table.column_names else None
    return TokenSequences(_Rows(table, "tokens", "is_target"), lengths)


class _Rows(Sequence[Any]):
    """Gives an array for one column of a row, or a tuple of them for several."""

    def __init__(self, table: Any, *columns: str) -> None:
        self._table = table
        self._columns = columns

    def __len__(self) -> int:
        return int(self._table.num_rows)

    def __getitem__(self, index: Any) -> Any:
        row = self._table.fast_slice(range(len(self))[index], 1)
        arrays = tuple(
            row[name][0].values.to_numpy(zero_copy_only=False, writable=True) for name in self._columns
        )
        return arrays if len(arrays) > 1 else arrays[0]
