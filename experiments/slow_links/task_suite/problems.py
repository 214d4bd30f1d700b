"""The models, the data and the losses of the suite's tasks."""

from __future__ import annotations

import gzip
import random
import sysconfig
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from experiments.harness.checkout import ROOT
from pushreduce.workloads import workload_of_rank
from pushreduce.workloads.batches import Batch
from pushreduce.workloads.fine_tuning.settings import FineTuningSettings
from pushreduce.workloads.language.settings import LanguageSettings
from pushreduce.workloads.settings import DataSettings


@dataclass(frozen=True)
class Problem:
    build_model: Callable[[], nn.Module]
    loss: Callable[[nn.Module, Batch], Tensor]
    batches: Callable[[int, int], Iterator[Batch]]
    """Returns the training batches, given their size and the seed."""
    validation: list[Batch]


def _of_workload(data: DataSettings, own: Any, validation_batch_size: int, num_batches: int) -> Problem:
    data = replace(data, data_dir=str(ROOT / "data" / str(data.data_dir)), num_loader_workers=0)

    def open_workload(batch_size: int, seed: int) -> Any:
        return workload_of_rank(replace(data, batch_size_per_rank=batch_size), own, seed=seed, size=1)(0)

    whole = open_workload(validation_batch_size, 0)
    return Problem(
        lambda: whole.place(whole.build_model(), torch.device("cpu"), torch.float32),
        whole.loss,
        lambda batch_size, seed: open_workload(batch_size, seed).train_batches(),
        list(islice(whole.validation_batches(), num_batches)),
    )


@cache
def pretraining() -> Problem:
    data = DataSettings("text", "language_model", model="gpt-nano")
    return _of_workload(data, LanguageSettings(context_length=64), 32, 24)


@cache
def translation() -> Problem:
    return _of_workload(DataSettings("translation", "short_en_de", model="transformer-micro"), None, 2048, 16)


@cache
def fine_tuning(**settings: Any) -> Problem:
    data = DataSettings("fine-tuning", "task_suite/manual", model="distilbert/distilgpt2")
    return _of_workload(data, FineTuningSettings(sequence_length=32, **settings), 4, 6)


@cache
def lora() -> Problem:
    data = DataSettings("fine-tuning", "task_suite/chats.jsonl", model="HuggingFaceTB/SmolLM2-135M")
    return _of_workload(data, FineTuningSettings(sequence_length=64, lora_rank=16), 8, 8)


@cache
def fashion(model: str) -> Problem:
    data = DataSettings("fashion-mnist", "fashion-mnist", model=model)
    return _of_workload(data, None, 100, 30)


class _RowReader(nn.Module):
    """An LSTM that reads an image four rows at a time."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm, self.head = nn.LSTM(4 * 28, 96, batch_first=True), nn.Linear(96, 10)

    def forward(self, images: Tensor) -> Tensor:
        return self.head(self.lstm(images.reshape(-1, 7, 4 * 28))[0][:, -1])


def recurrent() -> Problem:
    return replace(fashion("mlp"), build_model=_RowReader)


def denoising() -> Problem:
    """A convolutional network with BatchNorm restores images under Gaussian noise. It has no linear layer."""

    def build_model() -> nn.Module:
        layers = [nn.Conv2d(1, 32, 4, 2, 1), nn.Conv2d(32, 48, 3, 2, 1), nn.Conv2d(48, 48, 3, 1, 1)]
        blocks = [nn.Sequential(each, nn.BatchNorm2d(each.out_channels), nn.SiLU()) for each in layers]
        return nn.Sequential(*blocks, nn.Conv2d(48, 16, 3, 1, 1), nn.PixelShuffle(4))

    def loss(model: nn.Module, batch: Batch) -> Tensor:
        return functional.mse_loss(model(batch.inputs + torch.randn_like(batch.inputs)), batch.inputs)

    return replace(fashion("mlp"), build_model=build_model, loss=loss)


_ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
_PACKAGES = "asyncio email xml unittest multiprocessing tkinter logging importlib".split()
_LINES_PER_PACKAGE, _MIN_LINE_LENGTH, _NUM_HELD_OUT = 1500, 31, 1000


class _TextClassifier(nn.Module):
    def __init__(self) -> None:
        from transformers import AutoModelForSequenceClassification

        super().__init__()
        load = partial(AutoModelForSequenceClassification.from_pretrained, num_hidden_layers=2)
        self.encoder = load(_ENCODER, num_labels=len(_PACKAGES))
        self.encoder.bert.embeddings.requires_grad_(False)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.encoder(tokens, attention_mask=tokens > 0).logits


def _lines_of(package: str) -> list[str]:
    files = Path(sysconfig.get_path("stdlib"), package).rglob("*.py")
    lines = {line.strip() for file in files for line in file.read_text(errors="ignore").splitlines()}
    long = sorted(each for each in lines if len(each) >= _MIN_LINE_LENGTH)
    return random.Random(0).sample(long, min(len(long), _LINES_PER_PACKAGE))


@cache
def classifier() -> Problem:
    """The first two layers of a pretrained encoder assign lines of Python's standard library to their packages."""
    from transformers import AutoTokenizer

    examples = [(line, label) for label, package in enumerate(_PACKAGES) for line in _lines_of(package)]
    random.Random(0).shuffle(examples)
    lines, labels = zip(*examples, strict=True)
    encode = partial(AutoTokenizer.from_pretrained(_ENCODER), truncation=True, padding="max_length")
    tokens, targets = torch.tensor(encode(list(lines), max_length=16)["input_ids"]), torch.tensor(labels)

    def loss(model: nn.Module, batch: Batch) -> Tensor:
        return functional.cross_entropy(model(batch.inputs), batch.targets)

    return _of_tensors(_TextClassifier, loss, tokens, targets, _NUM_HELD_OUT)


def _of_tensors(
    build_model: Callable[[], nn.Module],
    loss: Callable[[nn.Module, Batch], Tensor],
    inputs: Tensor,
    targets: Tensor,
    num_held_out: int,
) -> Problem:
    def batches(batch_size: int, seed: int) -> Iterator[Batch]:
        generator = torch.Generator().manual_seed(seed)
        while True:
            order = num_held_out + torch.randperm(len(inputs) - num_held_out, generator=generator)
            for rows in order.split(batch_size)[:-1]:
                yield Batch(inputs[rows], targets[rows])

    return Problem(
        build_model,
        loss,
        batches,
        [Batch(inputs[rows], targets[rows]) for rows in torch.arange(num_held_out).split(100)],
    )


@cache
def little_data() -> Problem:
    """A perceptron sees 500 images again and again, so that larger steps would make it overfit."""
    whole = fashion("mlp")
    inputs = torch.cat([each.inputs for each in whole.validation])
    targets = torch.cat([each.targets for each in whole.validation])
    return _of_tensors(whole.build_model, whole.loss, inputs, targets, len(inputs) - 500)


_DECODER = "distilbert/distilgpt2"
_LINE_TOKENS = 12
_NUM_LINES = 320
_NUM_HELD_OUT_LINES = 64
_DPO_BETA = 0.1


@cache
def _short_lines() -> tuple[Tensor, Tensor]:
    """Returns the tokens that some lines of code use, and those lines as indices into them."""
    from transformers import AutoTokenizer

    lines = AutoTokenizer.from_pretrained(_DECODER)(_lines_of("asyncio"))["input_ids"]
    long = [each[:_LINE_TOKENS] for each in lines if len(each) >= _LINE_TOKENS]
    return torch.tensor(long[:_NUM_LINES]).unique(return_inverse=True)


class _AdaptedDecoder(nn.Module):
    """Two layers of distilgpt2 with LoRA. Its vocabulary is cut to that of the data, to save time."""

    def __init__(self) -> None:
        import peft
        from transformers import AutoModel

        super().__init__()
        body = AutoModel.from_pretrained(_DECODER, n_layer=2, attn_pdrop=0.0, embd_pdrop=0.0, resid_pdrop=0.0)
        body.wte = nn.Embedding.from_pretrained(body.wte.weight.detach()[_short_lines()[0]])
        layers = ["c_attn", "c_proj", "c_fc"]
        lora = peft.LoraConfig(r=16, lora_alpha=32, target_modules=layers, fan_in_fan_out=True)
        self.body = peft.inject_adapter_in_model(lora, body)

    def forward(self, tokens: Tensor) -> Tensor:
        """Returns the log-probability of each line."""
        scores = self.body(tokens[:, :-1], use_cache=False).last_hidden_state @ self.body.wte.weight.T
        return scores.log_softmax(-1).gather(-1, tokens[:, 1:, None]).sum((1, 2))


def adapters() -> Problem:
    def loss(model: nn.Module, batch: Batch) -> Tensor:
        return -model(batch.inputs).mean() / (_LINE_TOKENS - 1)

    _, lines = _short_lines()
    return _of_tensors(_AdaptedDecoder, loss, lines, lines[:, 0], _NUM_HELD_OUT_LINES)


@cache
def preferences() -> Problem:
    """DPO prefers a line to the same line with its second half reversed. A target is the base model's margin."""
    _, lines = _short_lines()
    prompts, answers = lines.chunk(2, dim=1)
    pairs = torch.stack([lines, torch.cat([prompts, answers.flip(1)], dim=1)], dim=1)

    def margins(model: nn.Module, pairs: Tensor) -> Tensor:
        chosen, rejected = model(pairs.flatten(0, 1)).view(-1, 2).T
        return chosen - rejected

    def loss(model: nn.Module, batch: Batch) -> Tensor:
        return -functional.logsigmoid(_DPO_BETA * (margins(model, batch.inputs) - batch.targets)).mean()

    with torch.no_grad():
        return _of_tensors(
            _AdaptedDecoder, loss, pairs, margins(_AdaptedDecoder(), pairs), _NUM_HELD_OUT_LINES
        )


@cache
def readme_example() -> Problem:
    """Returns the model and the text of examples/small_gpt.py."""
    from transformers import GPT2Config, GPT2LMHeadModel

    text = gzip.decompress((ROOT / "examples" / "small_gpt.txt.gz").read_bytes())
    tokens = torch.tensor(list(text)).unfold(0, 32, 32)
    rows = tokens[torch.randperm(len(tokens), generator=torch.Generator().manual_seed(0))]
    config = GPT2Config(
        vocab_size=256, n_positions=32, n_embd=128, n_layer=4, n_head=4, bos_token_id=0, eos_token_id=0
    )

    def loss(model: nn.Module, batch: Batch) -> torch.Tensor:
        return model(batch.inputs, labels=batch.targets, use_cache=False).loss

    return _of_tensors(lambda: GPT2LMHeadModel(config), loss, rows, rows, 192)
