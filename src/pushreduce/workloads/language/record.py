"""The files that accompany a tokenised text: its vocabulary and a record of how the tokens were made.

`pushreduce prepare-text` writes both files, and the workload reads them.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from pushreduce.settings.file import load_dataclass
from pushreduce.workloads.components.vocabulary import VOCABULARY, Vocabulary

RECORD = "text.yaml"


@dataclass(frozen=True)
class Split:
    documents: int
    characters: int
    tokens: int
    """The number of tokens, including the end token of each document."""


@dataclass(frozen=True)
class TextRecord:
    """The contents of text.yaml."""

    vocabulary_digest: str
    """The `Vocabulary.digest` of the vocabulary that produced the tokens."""
    vocabulary_size: int
    train: Split
    validation: Split


def compare_with_record(directory: Path, num_tokens: tuple[int, int]) -> None:
    """Raises ValueError if the files of a split do not have as many tokens as were prepared.

    Args:
        num_tokens: The numbers of training and validation tokens in the files in `directory`.
    """
    if not (directory / RECORD).exists():
        return
    record = load_dataclass(TextRecord, directory / RECORD, kind="record")
    splits = {"training": record.train, "validation": record.validation}
    for (name, split), found in zip(splits.items(), num_tokens, strict=True):
        if found != split.tokens:
            raise ValueError(
                f"the {name} files in {directory} have {found:,} tokens, but {split.tokens:,} were prepared: check "
                f"whether a file is missing or was copied twice, or delete {RECORD} to use them as they are"
            )


def open_vocabulary(directory: Path) -> Vocabulary | None:
    """Returns the vocabulary of the tokens in `directory`, or None if another tool made them and there is none.

    Raises:
        ValueError: The vocabulary is damaged or is not the one that produced the tokens.
    """
    path = directory / VOCABULARY
    record = directory / RECORD
    if not path.exists() and not record.exists():
        return None
    vocabulary = Vocabulary(path)
    if record.exists():
        expected = load_dataclass(TextRecord, record, kind="record").vocabulary_digest
        if vocabulary.digest != expected:
            raise ValueError(
                f"{path} is not the vocabulary that the tokens next to it were made with (its digest is "
                f"{vocabulary.digest}, not {expected}): restore the original, or run pushreduce prepare-text again"
            )
    return vocabulary
