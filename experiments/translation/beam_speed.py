"""How many times as fast a beam of 4 searches batches as single sentences, by processor time; see README.md.

OMP_NUM_THREADS=1 PYTHONPATH=src python experiments/translation/beam_speed.py RUN data/gettext_en_de/test.en
"""

from __future__ import annotations

import statistics
import sys
import time
from pathlib import Path

import numpy as np

from pushreduce.training.model import load_weights
from pushreduce.training.settings.run import load
from pushreduce.workloads.components.vocabulary import VOCABULARY, Vocabulary
from pushreduce.workloads.translation.batches import pad
from pushreduce.workloads.translation.beam_search import Hypothesis, beam_search
from pushreduce.workloads.translation.model import Transformer, find_size

_NUM_SENTENCES, _NUM_PASSES, _BATCH_SIZES = 64, 5, (4, 16, 64)


def main() -> None:
    run, text = map(Path, sys.argv[1:])
    vocabulary = Vocabulary(run / VOCABULARY)
    name = load(run / "settings.yaml").data.model
    model = Transformer(find_size(name), vocabulary.size).eval()
    load_weights(model, run / "model.pt", name)

    def search(sentences: list[np.ndarray], num_at_once: int) -> list[Hypothesis]:
        return beam_search(
            model,
            pad(sentences),
            beam_size=4,
            length_penalty=0.6,
            max_extra_tokens=20,
            num_at_once=num_at_once,
        )

    sentences = [each for each in vocabulary.encode(text.read_text().split("\n")) if len(each)]
    chosen = [sentences[i] for i in np.random.default_rng(0).permutation(len(sentences))[:_NUM_SENTENCES]]
    chosen.sort(key=len, reverse=True)
    ratios: dict[int, list[float]] = {size: [] for size in _BATCH_SIZES}
    for _ in range(_NUM_PASSES):
        start = time.process_time()
        alone = [found for each in chosen for found in search([each], 1)]
        seconds_alone = time.process_time() - start
        for size in _BATCH_SIZES:
            start = time.process_time()
            together = search(chosen, size)
            ratios[size].append(seconds_alone / (time.process_time() - start))
            assert [each.tokens for each in alone] == [each.tokens for each in together]
    for size, own in ratios.items():
        print(
            f"{size} sentences at a time: {statistics.median(own):.2f} times "
            f"as fast ({min(own):.2f} to {max(own):.2f}, n = {_NUM_PASSES})"
        )


if __name__ == "__main__":
    main()
