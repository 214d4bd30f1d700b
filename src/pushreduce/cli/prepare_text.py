"""Makes plain text ready for `--dataset text`: a vocabulary, and tokens in files that training maps into memory.

    scripts/prepare_text TEXT... --vocabulary-size 8192

TEXT is a file, or a directory whose *.txt are taken. A file is a document, unless --separator says which line stands
between documents; some documents are held out for validation. What is made appears when it is complete. Exit code 2: a
mistake in the options or the text.
"""

from __future__ import annotations

import shlex
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, ClassVar

import tyro

from pushreduce.cli.entry import clean_exit
from pushreduce.settings.command_line import parse_options
from pushreduce.settings.section import Section, SettingsError, check


@dataclass(frozen=True)
class Options(Section):
    """What is made of which text."""

    text: Annotated[tuple[Path, ...], tyro.conf.Positional] = ()
    """Files, or directories of *.txt."""
    output: Path = Path("data/text")
    """The directory to make."""
    vocabulary_size: int = 8192
    """Pieces of words that are learnt from the text."""
    vocabulary: Path | None = None
    """Take this vocabulary.model, of another text, instead."""
    separator: str | None = None
    """The line between the documents of a file, as '<|endoftext|>', or a blank one: ' '."""
    validation_share: float = 0.01
    """Of the text that is held out."""

    INTERVALS: ClassVar = {"vocabulary_size": "[300, 1000000]", "validation_share": "(0, 1)"}

    def check(self) -> None:
        if not self.text:
            raise SettingsError("there is no text: name files, or the directory they are in")
        if self.vocabulary is not None and self.vocabulary_size != Options.vocabulary_size:
            raise SettingsError("--vocabulary has its own size: leave --vocabulary-size out")


def main(argv: list[str] | None = None) -> None:
    with clean_exit("prepare_text"):
        options = parse_options(
            Options,
            sys.argv[1:] if argv is None else argv,
            Options(text=tyro.MISSING),
            prog="prepare_text",
            description=__doc__,
        )
        check(options)
        from pushreduce.workloads.language.preparation import Documents, prepare  # takes a second for torch

        record = prepare(
            Documents(options.text, options.separator),
            options.output,
            vocabulary=options.vocabulary or options.vocabulary_size,
            validation_share=options.validation_share,
        )
    print(f"{options.output}: a vocabulary of {record.vocabulary_size:,} pieces")
    for name, split in (("training", record.train), ("validation", record.validation)):
        print(
            f"{name}: {split.documents:,} documents, {split.characters:,} characters, {split.tokens:,} tokens"
        )
    recipe = "--settings experiments/language_model/own_text.yaml"
    print(f"to train on it:\n  python src/train.py {recipe} --data-dir {shlex.quote(str(options.output))}")
