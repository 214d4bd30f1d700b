"""Translates text line by line with the model of a finished run, on one CPU or GPU.

    pushreduce translate runs/wmt < newstest2014.en > newstest2014.translated

Line i of the output is the translation of line i of the input. An empty line stays empty, and a very long line is
translated in parts. With --reference, the BLEU score of the whole text is printed to standard error at the end.
"""

from __future__ import annotations

import sys
from itertools import islice
from pathlib import Path

from pushreduce.cli.entry import clean_exit
from pushreduce.settings.command_line import Parser

_LINES_AT_A_TIME = 1000
"""The number of lines that are sorted by length, translated and printed together."""


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce translate", description=__doc__)
    parser.add_argument(
        "run", type=Path, metavar="RUN", help="The directory of a finished run with --dataset translation."
    )
    parser.add_argument(
        "--beam-size",
        type=int,
        default=4,
        metavar="N",
        help="The width of the beam search. (default: %(default)s)",
    )
    parser.add_argument(
        "--reference", type=Path, metavar="FILE", help="The reference translations, for measuring BLEU."
    )
    return parser


def main() -> None:
    """Translates standard input to standard output."""
    arguments = build_parser().parse_args()
    with clean_exit("translate"):
        if arguments.beam_size < 1:
            raise ValueError(f"--beam-size must be 1 or more, not {arguments.beam_size}")
        _translate_input(arguments.run, arguments.beam_size, arguments.reference)


def _translate_input(run: Path, beam_size: int, reference: Path | None) -> None:
    # torch is imported only after the command line has been read, so that --help answers at once.
    from pushreduce.research.training.translator import Translator
    from pushreduce.workloads.translation import bleu
    from pushreduce.workloads.translation.text import count_to_last_text, read_valid_lines

    if sys.stdin is None:  # The caller has closed it.
        raise ValueError("there is no input: give the text on standard input")
    references = None if reference is None else list(read_valid_lines(reference))
    translator = Translator(run, beam_size)
    translations: list[str] = []
    remaining = read_valid_lines(sys.stdin.buffer)
    num_to_last_text = 0
    while lines := list(islice(remaining, _LINES_AT_A_TIME)):
        if count := count_to_last_text(lines):
            num_to_last_text = len(translations) + count
        translations += (new := translator.translate(lines))
        # The output is UTF-8, whatever the locale and the encoding of the input.
        sys.stdout.buffer.write("".join(f"{line}\n" for line in new).encode())
        sys.stdout.buffer.flush()
    if references is None:
        return
    if len(references) != len(translations):
        if count_to_last_text(references) != num_to_last_text:
            raise ValueError(
                f"{reference} has {len(references)} lines, and {len(translations)} were translated"
            )
        references = references[:num_to_last_text]
        translations = translations[:num_to_last_text]
    if not references:
        raise ValueError(f"the input and {reference} are empty: there is nothing to measure")
    tokenizer = bleu.choose_tokenizer(translator.target_language, references)
    score = bleu.measure(bleu.count(translations, references, tokenizer))
    print(f"BLEU {score:.2f}, {bleu.signature(tokenizer)}", file=sys.stderr)
