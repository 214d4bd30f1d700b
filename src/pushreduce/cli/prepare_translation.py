"""Prepares parallel text for `--dataset translation`. It learns a joint vocabulary and writes the tokens.

    pushreduce prepare-translation data/wmt16_en_de --source-language en --target-language de

The directory must hold train.en and train.de, where line i of one file is the translation of line i of the other. It
may hold any number of such pairs of files for validation. Files may be compressed (gz, bz2, xz, zst). The output is
written next to them, in tokens.en-de. The exit code is 2 after a mistake in the options or the text.
"""

from __future__ import annotations

import shlex
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from pushreduce.cli.entry import clean_exit
from pushreduce.settings.command_line import Parser, add_settings
from pushreduce.settings.section import Section, check
from pushreduce.workloads.translation.settings import TranslationSettings


@dataclass(frozen=True)
class Options(Section):
    """The text and its tokenisation."""

    directory: Path = Path()
    """The directory that holds the text."""
    source_language: str = "en"
    """The suffix of the files in the source language."""
    target_language: str = "de"
    """The suffix of the files in the target language."""
    vocabulary_size: int = 32_000
    """The number of subword pieces, for both languages together."""
    max_tokens: int = 250
    """Leave out pairs in which a sentence has more tokens than this."""
    max_length_ratio: float = 9.0
    """Leave out pairs in which one sentence has more than this many times the tokens of the other. For text from the
    web, some of which is badly aligned, 1.5 keeps the better pairs.
    """

    INTERVALS: ClassVar[dict[str, str]] = {
        "vocabulary_size": "[300, 65536]",
        "max_tokens": "[1, inf)",
        "max_length_ratio": "[1, inf)",
    }

    def check(self) -> None:
        TranslationSettings(self.source_language, self.target_language).check()


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce prepare-translation", description=__doc__)
    add_settings(parser, Options(), positional="directory")
    return parser


def main(argv: list[str] | None = None) -> None:
    """Runs the command with the arguments `argv`, which default to those of the process."""
    with clean_exit("prepare-translation"):
        options = Options(**build_parser().parse_given(sys.argv[1:] if argv is None else argv))
        check(options)
        # This imports NumPy and torch, which takes a second.
        from pushreduce.workloads.translation.preparation import prepare_corpus

        prepared = prepare_corpus(**vars(options))
    tokens = " and ".join(f"{count:,} ({language})" for language, count in prepared.num_tokens.items())
    print(
        f"{prepared.folder}: {prepared.num_pairs:,} pairs, tokens: {tokens}, vocabulary {prepared.vocabulary_size:,}"
    )
    for reason, count in prepared.skipped.items():
        print(f"{count:,} pairs left out: {reason}")
    recipe = "--recipe translation"
    languages = f"--source-language {options.source_language} --target-language {options.target_language}"
    directory = shlex.quote(str(options.directory))
    print(f"to train on it:\n  pushreduce train {recipe} --data-dir {directory} {languages}")
