"""Tiny models, data and helpers for the scenarios of `with_transformers.py`. Nothing is downloaded."""

from __future__ import annotations

import json
import os
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from accelerate.state import AcceleratorState, GradientState
from safetensors.torch import load_file
from sides import weights
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from torch import nn
from torch.utils.data import IterableDataset

from pushreduce.integrations.transformers import distribute

NUM_WORDS, LENGTH = 24, 8
OPTIONS = {
    "use_cpu": True,
    "disable_tqdm": True,
    "report_to": [],
    "per_device_train_batch_size": 2,
    "per_device_eval_batch_size": 4,
    "learning_rate": 1e-2,
    "adam_epsilon": 1e-3,  # With the default, Adam magnifies the rounding in gradients that are nearly zero.
    "logging_steps": 1,
}


def reset_accelerate():
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()
    os.environ.pop("ACCELERATE_MIXED_PRECISION", None)  # Transformers 4 leaves it set for the next trainer.


def llama(kind=transformers.LlamaForCausalLM, **options):
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=NUM_WORDS,
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        pad_token_id=0,
        **options,
    )
    return kind(config)


def tokenizer():
    words = WordLevel({f"w{number}": number for number in range(NUM_WORDS)}, unk_token="w1")
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=Tokenizer(words), pad_token="w0", bos_token="w1", eos_token="w2"
    )


def lines(count, seed=0):
    """Returns examples for a language model, with different numbers of labelled tokens."""
    words = torch.randint(3, NUM_WORDS, (count, LENGTH), generator=torch.Generator().manual_seed(seed))
    return [
        {"input_ids": line, "labels": line.masked_fill(torch.arange(LENGTH) < index % 7, -100)}
        for index, line in enumerate(words)
    ]


class Stream(IterableDataset):
    def __init__(self, examples):
        self.examples = examples

    def __iter__(self):
        return iter(self.examples)


def trainer_of(folder, algorithm, model, *, settings=None, given=None, **options):
    """Returns a trainer on `lines`, under DDP if `algorithm` is None. `given` holds further arguments for it."""
    arguments = transformers.TrainingArguments(str(folder), **OPTIONS | options)
    given = {"train_dataset": lines(22), "eval_dataset": lines(7, seed=1)} | (given or {})
    return finished(transformers.Trainer(model, arguments, **given), algorithm, **settings or {})


def keywords_of(algorithm):
    """Accepts the name of an algorithm, or the keywords of a `Side`."""
    return algorithm if isinstance(algorithm, dict) else {"algorithm": algorithm}


def finished(trainer, algorithm, **settings):
    trainer.remove_callback(transformers.PrinterCallback)
    if algorithm is not None:
        distribute(trainer, **keywords_of(algorithm), **settings)
    return trainer


def without_times(metrics):
    return {
        name: value
        for name, value in metrics.items()
        if not name.endswith(("runtime", "per_second", "_time"))
    }


def outcome(trainer):
    return {
        "weights": weights(trainer.model),
        "log": [without_times(each) for each in trainer.state.log_history],
    }


def saved_files(folder: Path):
    """Returns all file names under the folder, with the contents of the weights, optimizer states and logs."""
    dist.barrier()
    found = {}
    for path in sorted(each for each in folder.rglob("*") if each.is_file()):
        content = None
        if path.suffix == ".safetensors":
            content = load_file(path)
        elif path.stem in ("optimizer", "scheduler"):
            content = torch.load(path, weights_only=True)
            content.pop("pushreduce", None)
        elif path.name == "trainer_state.json":
            state = json.loads(path.read_text())
            content = [state["best_global_step"], [without_times(each) for each in state["log_history"]]]
        found[str(path.relative_to(folder))] = content
    dist.barrier()
    return found


def mlp():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3))


def points(count):
    inputs = torch.randn(count, 6, generator=torch.Generator().manual_seed(count))
    return torch.utils.data.TensorDataset(inputs, inputs[:, :3].argmax(dim=1))
