"""BLEU as sacrebleu defines it (Post 2018), computed from counts that can be summed over batches and ranks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sacrebleu.metrics.bleu import BLEU, MAX_NGRAM_ORDER

_ORDERS = range(1, MAX_NGRAM_ORDER + 1)


def count(translations: Sequence[str], references: Sequence[str]) -> dict[str, float]:
    """Returns BLEU's sufficient statistics by name: matching and total n-grams, and the word counts of both sides."""
    score = _metric().corpus_score(translations, [references])
    return {
        **{f"matches_{n}": float(score.counts[n - 1]) for n in _ORDERS},
        **{f"ngrams_{n}": float(score.totals[n - 1]) for n in _ORDERS},
        "translated_words": float(score.sys_len),
        "reference_words": float(score.ref_len),
    }


def measure(sums: Mapping[str, float]) -> float:
    """Returns the corpus-level BLEU score, from 0 to 100, given the sums of the results of `count`."""
    metric = _metric()
    return metric.compute_bleu(
        [int(sums[f"matches_{n}"]) for n in _ORDERS],
        [int(sums[f"ngrams_{n}"]) for n in _ORDERS],
        int(sums["translated_words"]),
        int(sums["reference_words"]),
        smooth_method=metric.smooth_method,
    ).score


def signature() -> str:
    """Returns sacrebleu's signature, which readers need in order to compare the score with other work."""
    metric = _metric()
    metric.corpus_score(["a"], [["a"]])  # The metric has no signature until it has scored something.
    return f"sacrebleu {metric.get_signature()}"


def _metric() -> BLEU:
    return BLEU(force=True)  # Without `force`, sacrebleu warns about text that looks tokenised.
