"""The fine-tuning workload, which predicts the next token of a text, or of the responses in a chat."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from pushreduce.workloads import partition
from pushreduce.workloads.batches import (
    Batch,
    Request,
    SampleStream,
    TrainBatches,
    load_batches,
    requests_in_order,
)
from pushreduce.workloads.components.loss import perplexity_of
from pushreduce.workloads.fine_tuning import SPEC
from pushreduce.workloads.fine_tuning.causal_model import CausalModel
from pushreduce.workloads.fine_tuning.examples import Examples, read_examples
from pushreduce.workloads.fine_tuning.pretrained import Pretrained
from pushreduce.workloads.fine_tuning.preview import marked_example
from pushreduce.workloads.fine_tuning.sequences import IGNORED
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.fine_tuning.sources import data_path
from pushreduce.workloads.interface import TextSamples, WholeStream, Workload
from pushreduce.workloads.settings import DataSettings

_NUM_SHOWN = 2
_TEXT_PROMPT_TOKENS = 32
_NEW_TOKENS = 32
_MAX_VALIDATION_BATCH = 4
"""The largest batch size for validation. It is small, because `--evaluate` does not know the run's batch size."""


def partition_examples(
    settings: DataSettings, own: FineTuningSettings, *, seed: int, size: int
) -> Callable[[int], FineTuning]:
    """Opens the model and the data, and returns a function that builds the workload of one of `size` ranks.

    Raises:
        ValueError: For the reasons listed in `build_workload`.
    """
    pretrained = Pretrained(settings.model or SPEC.default_model, own)
    if pretrained.max_length is not None and (own.sequence_length or 0) > pretrained.max_length:
        raise ValueError(
            f"--sequence-length is {own.sequence_length}, but {pretrained.name} takes at most {pretrained.max_length} "
            "tokens: lower it"
        )
    examples = read_examples(data_path(settings), own, pretrained.tokenizer, pretrained.max_length)
    pretrained.stop_token = examples.stop_token
    largest = examples.totals.largest_token
    if largest >= pretrained.num_tokens:
        raise ValueError(
            f"the tokenizer of {pretrained.name} gives the token {largest}, but the model has only "
            f"{pretrained.num_tokens} embeddings: save the model with its own tokenizer"
        )
    shard_sizes = partition.compute_shard_sizes(len(examples.train), size, settings.shard_proportions)
    batch_size = partition.resolve_batch_size(settings.batch_size_per_rank, shard_sizes)
    shards = partition.partition_iid(shard_sizes, seed)
    return lambda rank: FineTuning(settings, pretrained, examples, shards, batch_size, seed=seed, rank=rank)


class FineTuning(Workload):
    """One rank's shard of the sequences, together with the pretrained model.

    A sequence's loss is the sum over its targets, divided by the mean number of targets in a training sequence. Every
    target therefore has the same weight, however the sequences are divided between batches and ranks.

    Args:
        shards: The indices of each rank's training sequences, int64.
    """

    sample_noun = SPEC.sample_noun
    num_skipped = 0
    min_batch_size_per_rank = 1
    exports = is_pretrained = True

    def __init__(
        self,
        settings: DataSettings,
        pretrained: Pretrained,
        examples: Examples,
        shards: list[np.ndarray],
        batch_size: int,
        *,
        seed: int,
        rank: int,
    ) -> None:
        self.name = settings.dataset
        token = "a response's token" if examples.are_chats else "a token"
        self.metrics = (
            replace(SPEC.metrics[0], definition=f"exp(mean loss of {token}), tokens of {pretrained.name}"),
        )
        self.num_train_samples = len(examples.train)
        self.num_validation_samples = len(examples.validation)
        self.shard_sizes = [len(shard) for shard in shards]
        self.batch_size_per_rank = batch_size
        self.data_warnings = examples.warnings
        self.unused_data = examples.unused_data
        self.is_full_fine_tuning = not pretrained.has_adapters
        self._pretrained = pretrained
        self._are_chats = examples.are_chats
        self._train = examples.train.select(shards[rank])
        self._whole = examples.train
        self._validation = examples.validation
        totals = examples.totals
        self._targets_per_sequence = totals.num_targets / len(examples.train)
        self._checksums = totals.checksums
        self._longest = examples.train.select(np.array([totals.longest_row]))
        self._notes = examples.notes
        self.can_shard = not pretrained.settings.load_in_4bit
        self.ways_to_save_memory = _ways_to_save_memory(pretrained)
        self._label_smoothing = settings.label_smoothing
        self._seed = seed
        self._rank = rank

    def build_model(self) -> nn.Module:
        return self._pretrained.build()

    def place(self, model: nn.Module, device: torch.device, dtype: torch.dtype) -> nn.Module:
        assert isinstance(model, CausalModel)
        model.cast(dtype)
        return model.to(device)

    def build_on(self, device: torch.device, dtype: torch.dtype, precision: str) -> nn.Module:
        if self._pretrained.has_adapters and precision == "bfloat16" and dtype == torch.float32:
            dtype = torch.bfloat16  # Every product would round the frozen weights anyway.
        if not self._pretrained.settings.load_in_4bit:
            return super().build_on(device, dtype, precision)
        if dtype == torch.float64:
            raise ValueError(
                "weights in 4 bits cannot compute in float64: remove --dtype or add --no-load-in-4bit"
            )
        return self.place(self._pretrained.build(device, dtype), device, dtype)

    def preview(self) -> list[str]:
        tokens, is_target = self._train.examples[0]
        if self._train.lengths is not None:
            packed_lengths = self._train.lengths[0]
            tokens = tokens[: packed_lengths[0]]
        return [*self._notes, *marked_example(tokens, is_target, self._pretrained.tokenizer)]

    def largest_batch(self) -> Batch:
        return self._longest[Request(np.zeros(self.batch_size_per_rank, np.int64), None)].batch

    def files_of_model(self) -> dict[str, bytes]:
        return {"pretrained_model.json": self._pretrained.describe()}

    def export(self, model: nn.Module, directory: Path) -> None:
        assert isinstance(model, CausalModel)
        self._pretrained.save(model, directory)

    def describe_data(self) -> dict[str, int | str]:
        return {
            "checksum of the pretrained weights (see --model)": self._pretrained.checksum,
            **super().describe_data(),
            "checksum of the training tokens": self._checksums[0],
            "checksum of the validation tokens": self._checksums[1],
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

    def keep_only_shard(self) -> None:
        self._whole = self._train

    def whole_stream(self) -> WholeStream:
        order = SampleStream(len(self._whole), self.batch_size_per_rank, seed=self._seed, rank=0)
        return WholeStream(TrainBatches(self._whole, order), self.batch_size_per_rank)

    def validation_batches(self) -> Iterator[Batch]:
        rows = self.validation_rows(len(self._validation), self._rank)
        requests = requests_in_order(rows, min(self.batch_size_per_rank, _MAX_VALIDATION_BATCH))
        return load_batches(self._validation, requests, 0, set())

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return _loss_sum(model, batch, self._label_smoothing) / (
            batch.num_samples * self._targets_per_sequence
        )

    @torch.no_grad()
    def score(self, model: nn.Module, batch: Batch) -> dict[str, float]:
        return {
            "loss_sum": _loss_sum(model, batch).item(),
            "num_tokens": float((batch.targets != IGNORED).sum()),
        }

    def measure(self, sums: Mapping[str, float]) -> dict[str, float]:
        return perplexity_of(sums)

    @torch.no_grad()
    def samples(self, model: nn.Module, batch: Batch, num_samples: int) -> TextSamples:
        assert isinstance(model, CausalModel)
        tokenizer = self._pretrained.tokenizer
        rows = []
        shown = slice(min(num_samples, _NUM_SHOWN))
        for inputs, targets in zip(batch.inputs[shown], batch.targets[shown], strict=True):
            first, last = (targets != IGNORED).nonzero()[[0, -1], 0].tolist()
            prompt = inputs[None, : 1 + (first if self._are_chats else min(_TEXT_PROMPT_TOKENS, last // 2))]
            text = self._pretrained.continuation(model, prompt, _NEW_TOKENS)
            rows.append((tokenizer.decode(prompt[0]), text))
        return TextSamples("continued text", ("validation prompt", "the model's continuation"), rows)


def _ways_to_save_memory(pretrained: Pretrained) -> list[str]:
    settings = pretrained.settings
    ways = [] if settings.gradient_checkpointing else ["--gradient-checkpointing"]
    if not settings.load_in_4bit:
        ways.append("--load-in-4bit" if pretrained.has_adapters else "--recipe lora or qlora")
    return [*ways, "a lower --sequence-length"]


def _loss_sum(model: nn.Module, batch: Batch, label_smoothing: float = 0.0) -> Tensor:
    device = batch.targets.device
    places = None if batch.rows is None else torch.from_numpy(batch.rows).to(device, non_blocking=True)
    loss: Tensor = model(batch.inputs, batch.targets, places, label_smoothing)
    return loss
