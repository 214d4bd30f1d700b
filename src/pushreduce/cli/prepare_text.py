"""Prepares text for `--dataset text`. It learns a vocabulary and writes token files that training memory-maps.

    pushreduce prepare-text TEXT... --vocabulary-size 8192

A text file or a table's row is one document, unless --separator names the line between documents. Some documents are
held out for validation, or the end of the text if it is one long document. Files may be compressed (gz, bz2, xz, zst).
Every file that is skipped is reported. The output directory appears only when it is complete. The exit code is 2 after
a mistake in the options or the text.
"""

from __future__ import annotations

import shlex
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from pushreduce.cli.entry import clean_exit
from pushreduce.settings.command_line import Parser, add_settings
from pushreduce.settings.error_text import without_breaks
from pushreduce.settings.section import Section, SettingsError, check


@dataclass(frozen=True)
class Options(Section):
    """The text and its tokenisation."""

    text: tuple[Path, ...] = ()
    """Files, or directories to search for text (*.txt, *.md) and tables (*.jsonl, *.json, *.csv, *.parquet)."""
    output: Path = Path("data/text")
    """The directory to create."""
    vocabulary_size: int = 8192
    """The number of subword pieces to learn from the text."""
    vocabulary: Path | None = None
    """Use this existing vocabulary.model instead of learning one."""
    separator: str | None = None
    """The line between the documents of a file, such as '<|endoftext|>'. Give ' ' for a blank line."""
    validation_share: float = 0.01
    """The fraction of the text that is held out for validation."""
    column: str | None = None
    """The column or JSON field that holds the text of a table's rows. By default, it is the one named text."""
    allow_unused_data: bool = False
    """Go on although a directory has files that may hold text but are not read, such as PDF documents or archives."""

    INTERVALS: ClassVar[dict[str, str]] = {"vocabulary_size": "[300, 1000000]", "validation_share": "(0, 1)"}

    def check(self) -> None:
        if not self.text:
            raise SettingsError("there is no text: name the files or their directory")
        if self.vocabulary is not None and self.vocabulary_size != Options.vocabulary_size:
            raise SettingsError("--vocabulary has its own size: leave --vocabulary-size out")


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce prepare-text", description=__doc__)
    add_settings(parser, Options(), positional="text")
    return parser


def main(argv: list[str] | None = None) -> None:
    """Runs the command with the arguments `argv`, which default to those of the process."""
    with clean_exit("prepare-text"):
        options = Options(**build_parser().parse_given(sys.argv[1:] if argv is None else argv))
        check(options)
        # This imports torch, which takes a second.
        from pushreduce.workloads.language.documents import Documents, largest_skipped
        from pushreduce.workloads.language.preparation import prepare

        documents = Documents(options.text, options.separator, options.column)
        if (lost := documents.unused_data()) and not options.allow_unused_data:
            raise ValueError(
                f"{lost[0]} would not be used ({len(lost):,} in all): {documents.skipped[lost[0]]}. Convert "
                "documents to *.txt, or add --allow-unused-data"
            )
        notes: list[str] = []
        try:
            record = prepare(
                documents,
                options.output,
                vocabulary=options.vocabulary or options.vocabulary_size,
                validation_share=options.validation_share,
                report=notes.append,
            )
        except ValueError as error:
            # If there is too little text, the skipped files may be the real cause.
            if example := largest_skipped(documents.skipped):
                raise ValueError(f"{error} (not all files are read; for example, {example})") from error
            raise
    for line in (
        *(f"skipped {path}: {reason}" for path, reason in sorted(documents.skipped.items())),
        *(f"{path}: {warning}" for path, warning in documents.warnings.items()),
        *notes,
    ):
        print(without_breaks(line), file=sys.stderr)
    print(f"{options.output}: a vocabulary of {record.vocabulary_size:,} pieces")
    for name, split in (("training", record.train), ("validation", record.validation)):
        count = f"{split.documents:,} document{'' if split.documents == 1 else 's'}"
        print(f"{name}: {count}, {split.characters:,} characters, {split.tokens:,} tokens")
    recipe = "--recipe language-model"
    print(f"to train on it:\n  pushreduce train {recipe} --data-dir {shlex.quote(str(options.output))}")
