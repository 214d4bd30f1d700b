"""Tests the translation workload's interface: BLEU over all ranks, tokens as samples and the displayed examples."""

from __future__ import annotations

from dataclasses import replace

import counting_aloud
import numpy as np
import pytest
import sacrebleu
import torch
from counting_aloud import write_corpus

from pushreduce.research.training.evaluate import score
from pushreduce.workloads.components.vocabulary import PADDING
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.translation.batches import batch_by_length
from pushreduce.workloads.translation.corpus import Corpus, open_corpus
from pushreduce.workloads.translation.model import Transformer
from pushreduce.workloads.translation.settings import TranslationSettings
from pushreduce.workloads.translation.workload import Translation, partition_corpus

SETTINGS = DataSettings(dataset="translation", model="transformer-tiny", batch_size_per_rank=64)


@pytest.fixture(scope="module")
def corpus(tmp_path_factory: pytest.TempPathFactory) -> Corpus:
    directory = write_corpus(tmp_path_factory.mktemp("corpus"))
    return open_corpus(directory, source_language="en", target_language="de", validation_set="validation")


def workloads(corpus: Corpus, size: int, **settings) -> list[Translation]:
    own = TranslationSettings(max_extra_tokens=3)
    build = partition_corpus(corpus, replace(SETTINGS, **settings), own, seed=0, size=size)
    return [build(rank) for rank in range(size)]


def test_bleu_over_all_ranks_is_that_of_the_whole_set(
    corpus: Corpus, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replaces the model's output with translations that are partly correct."""
    said: list[str] = []
    rng = np.random.default_rng(0)

    def translate(self: Translation, model: Transformer, source: torch.Tensor) -> list[str]:
        right = [counting_aloud.translate(text) for text in corpus.vocabulary.decode(source.tolist())]
        texts = [" ".join(w if rng.random() < 0.9 else "null" for w in text.split()) for text in right]
        said.extend(texts)
        return texts

    monkeypatch.setattr(Translation, "_translate", translate)
    ranks = workloads(corpus, 3)
    model = ranks[0].build_model().eval()
    rows, by_rank = [], []
    for workload in ranks:
        rows += [row for batch in workload.validation_batches() for row in batch.rows]
        by_rank.append(score(model, workload)[0])
    assert sorted(rows) == list(range(len(corpus.references)))  # The parts are disjoint and complete.
    sums = {name: sum(each[name] for each in by_rank) for name in by_rank[0]}
    whole = sacrebleu.corpus_bleu(said, [[corpus.references[row] for row in rows]])
    measured = ranks[0].measure(sums)
    assert 30 < whole.score < 95
    assert measured["bleu"] == whole.score
    assert sums["num_tokens"] == ranks[0].num_validation_samples


def test_the_signature_is_sacrebleus(corpus: Corpus) -> None:
    metric = sacrebleu.BLEU()
    metric.corpus_score(["a"], [["a"]])
    assert workloads(corpus, 1)[0].metrics[0].definition == f"sacrebleu {metric.get_signature()}"


def test_a_sample_is_a_target_token(corpus: Corpus) -> None:
    ranks = workloads(corpus, 2, label_smoothing=0.3)
    assert sum(ranks[0].shard_sizes) == ranks[0].num_train_samples == (corpus.train[1].lengths + 1).sum()
    torch.manual_seed(0)
    model = ranks[0].build_model().eval()
    batch = next(ranks[0].train_batches())
    assert batch.num_samples == (batch.targets[:, 1:] != PADDING).sum()
    log_probabilities = model(batch.inputs, batch.targets[:, :-1]).log_softmax(dim=-1)
    right = log_probabilities.gather(2, batch.targets[:, 1:, None])[..., 0]
    smoothed = 0.7 * right + 0.3 * log_probabilities.mean(dim=-1)
    is_token = batch.targets[:, 1:] != PADDING
    torch.testing.assert_close(ranks[0].loss(model, batch), -smoothed[is_token].mean())
    scored = ranks[0].score(model, batch._replace(rows=np.zeros(len(batch.targets), dtype=int)))
    # Validation uses no label smoothing.
    torch.testing.assert_close(torch.tensor(scored["loss_sum"]), -right[is_token].sum())


@pytest.mark.parametrize("max_tokens", [1, 10, 57, 1000])
def test_length_sorted_batches_are_small_enough_and_complete(max_tokens: int) -> None:
    lengths = np.random.default_rng(0).integers(1, 30, 100)
    batches = batch_by_length(lengths, max_tokens)
    assert sorted(np.concatenate(batches)) == list(range(100))
    assert all(len(batch) == 1 or lengths[batch].max() * len(batch) <= max_tokens for batch in batches)
    assert batch_by_length(np.array([], dtype=int), max_tokens) == []


def test_examples_show_source_translation_and_reference(corpus: Corpus) -> None:
    (workload,) = workloads(corpus, 1)
    batch = next(workload.validation_batches())
    shown = workload.samples(workload.build_model().eval(), batch, 2)
    assert len(shown.rows) == 2
    for (source, _, reference), row in zip(shown.rows, batch.rows, strict=False):
        assert source == corpus.vocabulary.decode([corpus.validation[0][row]])[0]
        assert reference == corpus.references[row]
