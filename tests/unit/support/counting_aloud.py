"""A language of few words, and its translation, for tests: a corpus of it, prepared as a user would have it."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from pushreduce.workloads.translation.preparation import prepare_corpus

WORDS = {
    "one": "eins",
    "two": "zwei",
    "three": "drei",
    "four": "vier",
    "five": "fünf",
    "six": "sechs",
    ",": ",",
}


def translate(text: str) -> str:
    return " ".join(WORDS[word] for word in text.split()) + "."


def write_corpus(directory: Path, *, vocabulary_size: int = 300, seed: int = 0) -> Path:
    """200 pairs for training, 23 for validation; the directory."""
    rng = np.random.default_rng(seed)
    for name, number in (("train", 200), ("validation", 23)):
        texts = [" ".join(rng.choice(list(WORDS), rng.integers(2, 9))) for _ in range(number)]
        (directory / f"{name}.en").write_text("".join(f"{text}\n" for text in texts))
        (directory / f"{name}.de").write_text("".join(f"{translate(text)}\n" for text in texts))
    prepare_corpus(
        directory,
        source_language="en",
        target_language="de",
        vocabulary_size=vocabulary_size,
        max_tokens=100,
        max_length_ratio=9.0,
    )
    return directory
