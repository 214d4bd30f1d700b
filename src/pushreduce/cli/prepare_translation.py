"""Makes parallel text ready for `--dataset translation`: a vocabulary of both languages, and the tokens.

    scripts/prepare_translation data/wmt16_en_de --source-language en --target-language de

The directory holds train.en and train.de, line i of one the translation of line i of the other, and as many such pairs
of files for validation as wanted, all plain or .gz. What is made lies beside them, in tokens.en-de. Exit code 2: a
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
from pushreduce.settings.section import Section, check
from pushreduce.workloads.translation.settings import TranslationSettings


@dataclass(frozen=True)
class Options(Section):
    """What is made of which text."""

    directory: Annotated[Path, tyro.conf.Positional] = Path()
    """Where the text is."""
    source_language: str = "en"
    """The end of the names of the files that are translated."""
    target_language: str = "de"
    """The end of the names of the files with their translations."""
    vocabulary_size: int = 32_000
    """Pieces of words, of both languages together."""
    max_tokens: int = 250
    """Pairs with a longer sentence are left out."""
    max_length_ratio: float = 9.0
    """So are pairs of which one sentence has more times the tokens of the other. Of text from the web, which is badly
    aligned in part, 1.5 leaves the better pairs."""

    INTERVALS: ClassVar = {
        "vocabulary_size": "[300, 65536]",
        "max_tokens": "[1, inf)",
        "max_length_ratio": "[1, inf)",
    }

    def check(self) -> None:
        TranslationSettings(self.source_language, self.target_language).check()


def main(argv: list[str] | None = None) -> None:
    with clean_exit("prepare_translation"):
        options = parse_options(
            Options,
            sys.argv[1:] if argv is None else argv,
            Options(directory=tyro.MISSING),
            prog="prepare_translation",
            description=__doc__,
        )
        check(options)
        # Here, since it takes a second for NumPy and torch.
        from pushreduce.workloads.translation.preparation import prepare_corpus

        prepared = prepare_corpus(**vars(options))
    tokens = " and ".join(f"{count:,} ({language})" for language, count in prepared.num_tokens.items())
    print(
        f"{prepared.folder}: {prepared.num_pairs:,} pairs, tokens: {tokens}, vocabulary {prepared.vocabulary_size:,}"
    )
    for reason, count in prepared.skipped.items():
        print(f"{count:,} pairs left out: {reason}")
    recipe = "--settings experiments/translation/settings.yaml"
    languages = f"--source-language {options.source_language} --target-language {options.target_language}"
    directory = shlex.quote(str(options.directory))
    print(f"to train on it:\n  python src/train.py {recipe} --data-dir {directory} {languages}")
