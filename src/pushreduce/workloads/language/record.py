"""What lies beside the tokens of a text: its vocabulary, and a record of what they were made of.

`cli/prepare_text.py` writes both, the workload reads them.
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
    """With the one that ends each document."""


@dataclass(frozen=True)
class TextRecord:
    """The contents of text.yaml."""

    vocabulary_digest: str
    """`Vocabulary.digest`."""
    vocabulary_size: int
    train: Split
    validation: Split


def open_vocabulary(directory: Path) -> Vocabulary | None:
    """The vocabulary of the tokens in `directory`; None: there is none, since they were made elsewhere.

    Raises:
        ValueError: it is damaged, or not the one that the tokens were made with.
    """
    path, record = directory / VOCABULARY, directory / RECORD
    if not path.exists() and not record.exists():
        return None
    vocabulary = Vocabulary(path)
    if record.exists():
        expected = load_dataclass(TextRecord, record, kind="record").vocabulary_digest
        if vocabulary.digest != expected:
            raise ValueError(
                f"{path} is not the vocabulary that the tokens beside it were made with ({vocabulary.digest}, not "
                f"{expected}): put that one back, or run scripts/prepare_text anew"
            )
    return vocabulary
