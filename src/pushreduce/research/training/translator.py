"""Translates lines of text with the model of a finished run."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from itertools import islice
from pathlib import Path

import numpy as np
import torch

from pushreduce.communication.runtime.devices import gpus
from pushreduce.research.training.model import load_weights
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.run import load_without_plugin
from pushreduce.workloads.components.vocabulary import VOCABULARY, Vocabulary
from pushreduce.workloads.translation import SPEC
from pushreduce.workloads.translation.batches import batch_by_length, pad
from pushreduce.workloads.translation.beam_search import beam_search
from pushreduce.workloads.translation.model import Transformer, find_size

_TOKENS_AT_A_TIME = 16_384
_QUEUE_FACTOR = 4
"""A beam search is given this many times the sentences that it works on at once. The others wait for a free slot."""
_LONGEST_PART = 200
"""The longest input in tokens. Longer sentences are rare in training text, so they are translated badly."""
_PLACES_TO_CUT = (r"[.!?:;]\s+", r"\s+")
"""The patterns at which a long line is split, in order of preference."""


class Translator:
    """The model of a run, with its vocabulary.

    Args:
        run: the run's directory.
        beam_size: the width of the beam search. With 1, the search is greedy.

    Raises:
        ValueError: if the run is not a translation run, has not finished, or has files that do not belong together.
    """

    def __init__(self, run: Path, beam_size: int) -> None:
        directory = RunDirectory(run)
        settings = load_without_plugin(directory.settings_yaml)
        if settings.data.dataset not in SPEC.datasets:
            raise ValueError(
                f"{run} was trained on {settings.data.dataset}, not to translate: give another run"
            )
        self._own = settings.of_workload
        self._beam_size = beam_size
        self._vocabulary = Vocabulary(run / VOCABULARY)
        self.target_language: str = self._own.target_language
        self._device = gpus.gpu_of(0) or torch.device("cpu")
        if problem := gpus.driver_problem():
            print(f"warning: translating on the CPU: {problem}", file=sys.stderr)
        name = settings.data.model or SPEC.default_model
        self._model = Transformer(find_size(name), self._vocabulary.size)
        load_weights(self._model, directory.model_pt, f"{name} with the vocabulary beside it")
        self._model.to(self._device).eval()

    def translate(self, lines: Sequence[str]) -> list[str]:
        """Returns the translation of each line. An empty line stays empty."""
        parts_of_lines = [cut(line, self._vocabulary) for line in lines]
        parts = [part for line_parts in parts_of_lines for part in line_parts]
        lengths = np.array([len(part) + 1 for part in parts], dtype=np.int64)
        translated = [""] * len(parts)
        tokens_at_a_time = _TOKENS_AT_A_TIME // self._beam_size
        for batch in batch_by_length(lengths, _QUEUE_FACTOR * tokens_at_a_time):
            batch = batch[::-1]  # A long sentence that started last would be searched alone.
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
                # The vocabulary has a piece for a line feed, which would turn one line into two.
                translated[number] = text.replace("\n", " ")
        remaining = iter(translated)
        return [" ".join(islice(remaining, len(line_parts))) for line_parts in parts_of_lines]


def cut(line: str, vocabulary: Vocabulary) -> list[np.ndarray]:
    """Returns the tokens of a line in parts of at most `_LONGEST_PART`, split after a sentence or word if possible."""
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
