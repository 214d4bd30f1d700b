"""The language modelling workload, which predicts the next token at every position and is evaluated by perplexity."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from pushreduce.workloads import partition
from pushreduce.workloads.batches import Batch, SampleStream, TrainBatches, load_batches, requests_in_order
from pushreduce.workloads.components.fingerprint import fingerprint_of_tokens
from pushreduce.workloads.components.loss import cross_entropy, perplexity_of
from pushreduce.workloads.components.vocabulary import VOCABULARY, Vocabulary
from pushreduce.workloads.interface import TextSamples, WholeStream, Workload
from pushreduce.workloads.language import SPEC
from pushreduce.workloads.language.model import GPT, SIZES
from pushreduce.workloads.language.record import compare_with_record, open_vocabulary
from pushreduce.workloads.language.settings import LanguageSettings
from pushreduce.workloads.language.shards import Sequences
from pushreduce.workloads.settings import DataSettings

_NUM_SHOWN = 4
"""The number of example texts generated after an evaluation."""
_PROMPT_LENGTH, _CONTINUATION_LENGTH = 32, 64
"""The maximum tokens per prompt and per continuation."""


@dataclass(frozen=True)
class Text:
    """A tokenised text."""

    train: Sequences
    validation: Sequences
    vocabulary: Vocabulary | None
    """The vocabulary, or None if another tool made the tokens. They then cannot be displayed as text."""
    vocabulary_size: int


def open_text(settings: DataSettings, own: LanguageSettings) -> Text:
    """Opens the tokenised text in `settings.data_dir`.

    Raises:
        ValueError: A file is missing or damaged, or the files do not belong together.
    """
    directory = Path(settings.data_dir or "data/text")
    vocabulary = open_vocabulary(directory)
    vocabulary_size = own.vocabulary_size
    if vocabulary is not None:
        if vocabulary_size not in (None, vocabulary.size):
            raise ValueError(f"{vocabulary.path} has {vocabulary.size} tokens: omit --vocabulary-size")
        vocabulary_size = vocabulary.size
    if vocabulary_size is None:
        raise ValueError(
            f"no vocabulary in {directory}: prepare the text with pushreduce prepare-text, correct --data-dir, or give "
            "--vocabulary-size if another tool made the tokens"
        )
    train, validation = (
        Sequences(directory, split, own.context_length, vocabulary_size) for split in ("train", "val")
    )
    compare_with_record(directory, (train.num_tokens, validation.num_tokens))
    return Text(train, validation, vocabulary, vocabulary_size)


def partition_text(
    settings: DataSettings, own: LanguageSettings, *, seed: int, size: int
) -> Callable[[int], LanguageModelling]:
    """Opens the text, partitions it over `size` ranks and returns a function that builds one rank's workload.

    Raises:
        ValueError: For the reasons listed in `build_workload`.
    """
    if settings.model not in SIZES:
        raise ValueError(
            f"unknown model {settings.model!r}; for text, choose one of {', '.join(SIZES)}, or use --recipe fine-tune "
            "for a pretrained model"
        )
    text = open_text(settings, own)
    shard_sizes = partition.compute_shard_sizes(len(text.train), size, settings.shard_proportions)
    batch_size = partition.resolve_batch_size(settings.batch_size_per_rank, shard_sizes)
    shards = partition.partition_iid(shard_sizes, seed)
    return lambda rank: LanguageModelling(
        settings, own.context_length, text, shards, batch_size, seed=seed, rank=rank
    )


class LanguageModelling(Workload):
    """One rank's shard of a text, together with a GPT model. Samples and batch sizes count sequences.

    All sequences have the same length, so a mean over samples is also a mean over tokens.

    Args:
        settings: The data settings as the user gave them, so their batch size may be None.
        context_length: The number of tokens in a sequence.
        text: The whole text. The workload keeps only the indices of this rank's sequences in memory.
        shards: The indices of each rank's training sequences, int64.
        batch_size: The batch size per rank.
        seed: The seed for the order of the sequences.
        rank: The rank that this workload belongs to.
    """

    sample_noun = SPEC.sample_noun
    num_skipped = 0
    min_batch_size_per_rank = 1

    def __init__(
        self,
        settings: DataSettings,
        context_length: int,
        text: Text,
        shards: list[np.ndarray],
        batch_size: int,
        *,
        seed: int,
        rank: int,
    ) -> None:
        self.name = settings.dataset
        kind = f"vocabulary {text.vocabulary.digest}" if text.vocabulary else f"{text.vocabulary_size} kinds"
        self.metrics = (replace(SPEC.metrics[0], definition=f"exp(mean loss of a token), tokens of {kind}"),)
        self.num_train_samples = len(text.train)
        self.num_validation_samples = len(text.validation)
        self.shard_sizes = [len(shard) for shard in shards]
        self.batch_size_per_rank = batch_size
        self._train = text.train.select(shards[rank])
        self._whole = text.train
        self._validation = text.validation
        self._vocabulary = text.vocabulary
        self._vocabulary_size = text.vocabulary_size
        self._model = settings.model or SPEC.default_model
        self._dropout = settings.dropout or 0.0
        self._label_smoothing = settings.label_smoothing
        self._context_length = context_length
        self._seed = seed
        self._rank = rank

    def build_model(self) -> nn.Module:
        return GPT(SIZES[self._model], self._vocabulary_size, self._context_length, self._dropout)

    def files_of_model(self) -> dict[str, bytes]:
        return {} if self._vocabulary is None else {VOCABULARY: self._vocabulary.content}

    def describe_data(self) -> dict[str, int | str]:
        return {
            "size of the vocabulary": self._vocabulary_size,
            **super().describe_data(),
            "checksum of the training tokens": self._train.fingerprint(),
            "checksum of the validation tokens": self._validation.fingerprint(),
            "checksum of all tokens": fingerprint_of_tokens([*self._train.tokens, *self._validation.tokens]),
        }

    def train_batches(self) -> TrainBatches:
        order = SampleStream(
            len(self._train),
            self.batch_size_per_rank,
            seed=self._seed,
            rank=self._rank,
            shard_sizes=self.shard_sizes,
        )
        return TrainBatches(self._train, order)

    def whole_stream(self) -> WholeStream:
        order = SampleStream(len(self._whole), self.batch_size_per_rank, seed=self._seed, rank=0)
        return WholeStream(TrainBatches(self._whole, order), self.batch_size_per_rank)

    def validation_batches(self) -> Iterator[Batch]:
        rows = self.validation_rows(len(self._validation), self._rank)
        requests = requests_in_order(rows, self.batch_size_per_rank)
        return load_batches(self._validation, requests, 0, set())

    def scored_train_batches(self) -> Iterator[Batch]:
        requests = requests_in_order(self.scored_train_rows(self._rank), self.batch_size_per_rank)
        return load_batches(self._train, requests, 0, set())

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return _loss(model, batch, label_smoothing=self._label_smoothing)

    @torch.no_grad()
    def score(self, model: nn.Module, batch: Batch) -> dict[str, float]:
        return {
            "loss_sum": _loss(model, batch, reduction="sum").item(),
            "num_tokens": float(batch.targets.numel()),
        }

    def measure(self, sums: Mapping[str, float]) -> dict[str, float]:
        return perplexity_of(sums)

    def samples(self, model: nn.Module, batch: Batch, num_samples: int) -> TextSamples | None:
        if self._vocabulary is None:
            return None
        assert isinstance(model, GPT)
        prompt_length = min(_PROMPT_LENGTH, self._context_length // 2)
        prompts = batch.inputs[: min(num_samples, _NUM_SHOWN), :prompt_length]
        generated = model.generate(
            prompts, min(_CONTINUATION_LENGTH, self._context_length - prompt_length), seed=0
        )
        given, new = (self._vocabulary.decode(tokens.tolist()) for tokens in (prompts, generated))
        rows = list(zip(given, new, strict=True))
        return TextSamples("text, written on", ("validation text", "the model's continuation"), rows)


def _loss(model: nn.Module, batch: Batch, **options: object) -> Tensor:
    """Returns the cross-entropy over all tokens of the batch."""
    return cross_entropy(model(batch.inputs).flatten(0, 1), batch.targets.flatten(), **options)
