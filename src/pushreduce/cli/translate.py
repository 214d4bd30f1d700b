"""Translates text by a trained run, line by line, on one processor or GPU.

    scripts/translate runs/wmt < newstest2014.en > newstest2014.translated

Line i of the output belongs to line i of the input: an empty one stays empty, and one longer than the model can be
expected to know is translated in parts. With --reference the BLEU of it all is printed at the end, on standard error.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from pushreduce.cli.entry import clean_exit

if TYPE_CHECKING:  # torch is imported after the command line has been read: --help answers at once
    import numpy as np

    from pushreduce.workloads.components.vocabulary import Vocabulary

_LINES_AT_A_TIME = 1000
"""They are sorted by length, and printed together."""
_TOKENS_AT_A_TIME = 16_384
_TIMES_AS_MANY_WAIT = 4
"""A search is given so many times the sentences that it works on at once; the others wait for places."""
_LONGEST_PART = 200
"""Tokens. What is hardly ever in a training text is not translated well either."""
_PLACES_TO_CUT = (r"[.!?:;]\s+", r"\s+")
"""The best first."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "run", type=Path, metavar="RUN", help="directory of a finished run of --dataset translation"
    )
    parser.add_argument(
        "--beam-size",
        type=int,
        default=4,
        help="beginnings of a translation kept at a time; default: %(default)s",
    )
    parser.add_argument(
        "--reference", type=Path, metavar="FILE", help="the right translations, to measure BLEU"
    )
    arguments = parser.parse_args()
    with clean_exit("translate"):
        if arguments.beam_size < 1:
            raise ValueError(f"--beam-size must be 1 or more, not {arguments.beam_size}")
        _translate_input(arguments.run, arguments.beam_size, arguments.reference)


def _translate_input(run: Path, beam_size: int, reference: Path | None) -> None:
    from pushreduce.workloads.translation import bleu
    from pushreduce.workloads.translation.text import read_lines

    if sys.stdin is None:  # closed by who has started this
        raise ValueError("there is no input: give the text on standard input")
    references = None if reference is None else [line or "" for line in read_lines(reference)]
    translator = Translator(run, beam_size)
    translations: list[str] = []
    while lines := list(islice(_read(sys.stdin.buffer, len(translations)), _LINES_AT_A_TIME)):
        translations += (new := translator.translate(lines))
        sys.stdout.buffer.write(
            "".join(f"{line}\n" for line in new).encode()
        )  # as the input, whatever the locale
        sys.stdout.buffer.flush()
    if references is None:
        return
    if len(references) != len(translations):
        raise ValueError(f"{reference} has {len(references)} lines, and {len(translations)} were translated")
    if not references:
        raise ValueError(f"the input and {reference} are empty: there is nothing to measure")
    print(
        f"BLEU {bleu.measure(bleu.count(translations, references)):.2f}, {bleu.signature()}", file=sys.stderr
    )


def _read(file: BinaryIO, num_read: int) -> Iterator[str]:
    """Its lines from here on, without their ends; a line feed alone ends one."""
    for number, line in enumerate(file, start=num_read + 1):
        try:
            yield line.removesuffix(b"\n").removesuffix(b"\r").decode()
        except UnicodeDecodeError as error:
            raise ValueError(f"line {number} of the input is not UTF-8 text: convert it") from error


class Translator:
    """The model of a run, with its vocabulary.

    Args:
        run: the run's directory.
        beam_size: 1: greedy search.

    Raises:
        ValueError: it is no run that translates, it has not finished, or its files do not belong together.
    """

    def __init__(self, run: Path, beam_size: int) -> None:
        import torch

        from pushreduce.training.model import load_weights
        from pushreduce.training.run_directory import RunDirectory
        from pushreduce.training.settings.run import load
        from pushreduce.workloads.components.vocabulary import VOCABULARY, Vocabulary
        from pushreduce.workloads.translation import SPEC
        from pushreduce.workloads.translation.model import Transformer, find_size

        directory = RunDirectory(run)
        settings = load(directory.settings_yaml)
        if settings.data.dataset not in SPEC.datasets:
            raise ValueError(
                f"{run} was trained on {settings.data.dataset}, not to translate: give another run"
            )
        self._own, self._beam_size = settings.of_workload, beam_size
        self._vocabulary = Vocabulary(run / VOCABULARY)
        self._device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
        name = settings.data.model or SPEC.default_model
        self._model = Transformer(find_size(name), self._vocabulary.size)
        load_weights(self._model, directory.model_pt, f"{name} with the vocabulary beside it")
        self._model.to(self._device).eval()

    def translate(self, lines: Sequence[str]) -> list[str]:
        """The translation of each line; of an empty one, an empty one."""
        import numpy as np

        from pushreduce.workloads.translation.batches import alike_in_length, pad
        from pushreduce.workloads.translation.beam_search import beam_search

        parts_of_lines = [cut(line, self._vocabulary) for line in lines]
        parts = [part for each in parts_of_lines for part in each]
        lengths = np.array([len(part) + 1 for part in parts], dtype=np.int64)
        translated = [""] * len(parts)
        tokens_at_a_time = _TOKENS_AT_A_TIME // self._beam_size
        for batch in alike_in_length(lengths, _TIMES_AS_MANY_WAIT * tokens_at_a_time):
            batch = batch[::-1]  # a long one that began last would be searched alone
            found = beam_search(
                self._model,
                pad([parts[number] for number in batch]).to(self._device),
                beam_size=self._beam_size,
                length_penalty=self._own.length_penalty,
                max_extra_tokens=self._own.max_extra_tokens,
                num_at_once=max(1, tokens_at_a_time // int(lengths[batch[0]])),
            )
            for number, text in zip(
                batch, self._vocabulary.decode([one.tokens for one in found]), strict=True
            ):
                translated[number] = text.replace(
                    "\n", " "
                )  # a line feed is a piece, too, and would be two lines
        remaining = iter(translated)
        return [" ".join(islice(remaining, len(each))) for each in parts_of_lines]


def cut(line: str, vocabulary: Vocabulary) -> list[np.ndarray]:
    """The tokens of a line, in parts of up to `_LONGEST_PART`: cut behind a sentence, or a word, or anywhere."""
    (tokens,) = vocabulary.encode([line])
    if len(tokens) <= _LONGEST_PART:
        return [tokens] if len(tokens) else []
    middle = len(line) // 2
    for pattern in _PLACES_TO_CUT:
        places = [match.end() for match in re.finditer(pattern, line) if match.end() < len(line)]
        if places:
            middle = min(places, key=lambda place: abs(place - len(line) // 2))
            break
    return [*cut(line[:middle], vocabulary), *cut(line[middle:], vocabulary)]
