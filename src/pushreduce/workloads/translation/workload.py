"""The translation workload: one rank's shard of a parallel corpus, together with a Transformer.

A sample is a target token, including the end-of-sentence token. Batch sizes, epochs and the scaling of the learning
rate are all counted in these tokens.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from pushreduce.workloads import partition
from pushreduce.workloads.batches import Batch, Request, TrainBatches
from pushreduce.workloads.components.fingerprint import fingerprint, fingerprint_of_tokens
from pushreduce.workloads.components.loss import cross_entropy
from pushreduce.workloads.components.vocabulary import PADDING, VOCABULARY
from pushreduce.workloads.interface import TextSamples, WholeStream, Workload
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.translation import SPEC, bleu
from pushreduce.workloads.translation.batches import BucketOrder, PairSource, batch_by_length
from pushreduce.workloads.translation.beam_search import beam_search
from pushreduce.workloads.translation.corpus import Corpus, open_corpus
from pushreduce.workloads.translation.model import Transformer, find_size
from pushreduce.workloads.translation.settings import TranslationSettings

_DEFAULT_BATCH_SIZE = 2048


def partition_translation(
    settings: DataSettings, own: TranslationSettings, *, seed: int, size: int
) -> Callable[[int], Translation]:
    """Opens the corpus, partitions it over `size` ranks and returns a function that builds one rank's workload.

    Raises:
        ValueError: For the reasons listed in `build_workload`.
    """
    find_size(settings.model or "")
    corpus = open_corpus(
        Path(settings.data_dir or "data/translation"),
        source_language=own.source_language,
        target_language=own.target_language,
        validation_set=own.validation_set,
    )
    return partition_corpus(corpus, settings, own, seed=seed, size=size)


def partition_corpus(
    corpus: Corpus, settings: DataSettings, own: TranslationSettings, *, seed: int, size: int
) -> Callable[[int], Translation]:
    """Partitions an open corpus.

    Pairs are assigned at random, so a rank's share of tokens is close to its share of pairs.
    """
    lengths = corpus.train[1].lengths + 1
    num_pairs = partition.compute_shard_sizes(len(lengths), size, settings.shard_proportions)
    shards = partition.partition_iid(num_pairs, seed)
    shard_sizes = [int(lengths[shard].sum()) for shard in shards]
    batch_size = settings.batch_size_per_rank or min(_DEFAULT_BATCH_SIZE, *shard_sizes)
    batch_size = partition.resolve_batch_size(batch_size, shard_sizes)
    return lambda rank: Translation(
        settings, own, corpus, shards[rank], shard_sizes, batch_size, seed=seed, rank=rank
    )


class Translation(Workload):
    """One rank's shard of a parallel corpus, together with a Transformer.

    Args:
        settings: The data settings as the user gave them, so their batch size may be None.
        own: The translation settings, which give the languages and configure the beam search.
        corpus: The whole corpus, whose training part is memory-mapped.
        shard: The indices of this rank's training pairs, int64.
        shard_sizes: The number of target tokens of each rank.
        batch_size: The batch size per rank, in target tokens.
        seed: The seed for the order of the pairs.
        rank: The rank that this workload belongs to.
    """

    sample_noun = SPEC.sample_noun
    can_shard = False  # The beam search, and the keys of the cross-attention, bypass `forward`.
    num_skipped = 0

    def __init__(
        self,
        settings: DataSettings,
        own: TranslationSettings,
        corpus: Corpus,
        shard: np.ndarray,
        shard_sizes: list[int],
        batch_size: int,
        *,
        seed: int,
        rank: int,
    ) -> None:
        self.name = settings.dataset
        self._tokenizer = bleu.choose_tokenizer(own.target_language, corpus.references)
        headline, *others = SPEC.metrics
        self.metrics = (replace(headline, definition=bleu.signature(self._tokenizer)), *others)
        self.num_train_samples = sum(shard_sizes)
        self.num_validation_samples = int((corpus.validation[1].lengths + 1).sum())
        self.shard_sizes = shard_sizes
        self.batch_size_per_rank = batch_size
        self.min_batch_size_per_rank = int(corpus.train[1].lengths.max()) + 1  # The longest target must fit.
        self._size = find_size(settings.model or SPEC.default_model, settings.dropout)
        self._label_smoothing = settings.label_smoothing
        self._own = own
        self._corpus = corpus
        self._shard = shard
        self._seed = seed
        self._rank = rank

    def build_model(self) -> nn.Module:
        return Transformer(self._size, self._corpus.vocabulary.size)

    def files_of_model(self) -> dict[str, bytes]:
        return {VOCABULARY: self._corpus.vocabulary.content}

    def describe_data(self) -> dict[str, int | str]:
        corpus = self._corpus
        references = "\n".join(corpus.references).encode()
        return {
            **super().describe_data(),
            "checksum of the training sources": corpus.train[0].fingerprint(),
            "checksum of the training targets": corpus.train[1].fingerprint(),
            "checksum of the validation text": fingerprint(corpus.validation[0].tokens, references),
            "checksum of all tokens": fingerprint_of_tokens([half.tokens for half in corpus.train]),
        }

    def train_batches(self) -> TrainBatches:
        return TrainBatches(PairSource(*self._corpus.train), self._order_of(self._shard, self._rank))

    def whole_stream(self) -> WholeStream:
        source = PairSource(*self._corpus.train)
        order = self._order_of(np.arange(len(source)), 0)
        return WholeStream(TrainBatches(source, order), self.num_train_samples / order.batches_per_pass)

    def _order_of(self, rows: np.ndarray, rank: int) -> BucketOrder:
        sources, targets = (half.lengths[rows] + 1 for half in self._corpus.train)
        return BucketOrder(rows, sources, targets, self.batch_size_per_rank, seed=self._seed, rank=rank)

    def validation_batches(self) -> Iterator[Batch]:
        source = PairSource(*self._corpus.validation)
        rows = self.validation_rows(len(source), self._rank)
        lengths = np.maximum(*(half.lengths[rows] + 1 for half in self._corpus.validation))
        # Large batches are translated fastest.
        max_tokens = max(self.batch_size_per_rank, _DEFAULT_BATCH_SIZE)
        batches = [rows[batch] for batch in batch_by_length(lengths, max_tokens)]
        # The first batch supplies the displayed examples, so it should have sentences of medium length.
        middle = len(batches) // 2
        for batch in [*batches[middle:], *batches[:middle]]:
            yield source[Request(batch, None)].batch._replace(rows=batch)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return cross_entropy(
            *_predict(model, batch), ignore_index=PADDING, label_smoothing=self._label_smoothing
        )

    @torch.no_grad()
    def score(self, model: nn.Module, batch: Batch) -> dict[str, float]:
        logits, targets = _predict(model, batch)
        is_correct = (logits.argmax(dim=1) == targets) & (targets != PADDING)
        assert batch.rows is not None
        references = [self._corpus.references[row] for row in batch.rows]
        return {
            "loss_sum": cross_entropy(logits, targets, ignore_index=PADDING, reduction="sum").item(),
            "num_correct": float(is_correct.sum().item()),
            "num_tokens": float(batch.num_samples),
            **bleu.count(self._translate(model, batch.inputs), references, self._tokenizer),
        }

    def measure(self, sums: Mapping[str, float]) -> dict[str, float]:
        num_tokens = sums.get("num_tokens", 0.0)
        if num_tokens == 0:
            return {}
        return {
            "validation_loss": sums["loss_sum"] / num_tokens,
            "bleu": bleu.measure(sums),
            "token_accuracy_percent": 100.0 * sums["num_correct"] / num_tokens,
        }

    def samples(self, model: nn.Module, batch: Batch, num_samples: int) -> TextSamples:
        sources = batch.inputs[:num_samples]
        assert batch.rows is not None
        rows = zip(
            self._corpus.vocabulary.decode(sources.tolist()),
            self._translate(model, sources),
            (self._corpus.references[row] for row in batch.rows[:num_samples]),
            strict=True,
        )
        return TextSamples("translations", ("source", "translation", "reference"), list(rows))

    def _translate(self, model: nn.Module, source: Tensor) -> list[str]:
        assert isinstance(model, Transformer)
        found = beam_search(
            model,
            source,
            beam_size=self._own.beam_size,
            length_penalty=self._own.length_penalty,
            max_extra_tokens=self._own.max_extra_tokens,
        )
        return self._corpus.vocabulary.decode([hypothesis.tokens for hypothesis in found])


def _predict(model: nn.Module, batch: Batch) -> tuple[Tensor, Tensor]:
    """Returns the logits [tokens, vocabulary] and targets [tokens] at all positions of the batch, including padding."""
    return model(batch.inputs, batch.targets[:, :-1]).flatten(0, 1), batch.targets[:, 1:].flatten()
