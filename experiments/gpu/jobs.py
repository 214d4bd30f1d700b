"""The training jobs whose steps are timed on a GPU. Their weights and inputs are random."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import nn

TITLES = {"resnet50": "ResNet-50", "gpt2": "GPT-2", "llama": "Llama", "lora": "LoRA on that Llama"}


class Job(NamedTuple):
    model: nn.Module
    optimizer: torch.optim.Optimizer
    loss_of: Callable[[nn.Module], torch.Tensor]
    """Computes a batch's loss with the model or with a wrapper of it."""


def trained_in(model: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def build(name: str, device: torch.device) -> Job:
    """Returns one of the jobs of `TITLES`."""
    torch.manual_seed(0)
    with device:
        return _resnet() if name == "resnet50" else _language_model(name)


def _resnet() -> Job:
    from torchvision.models import resnet50

    model = resnet50().to(memory_format=torch.channels_last)
    images = torch.randn(256, 3, 224, 224).contiguous(memory_format=torch.channels_last)
    classes = torch.randint(1000, [len(images)])
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
    return Job(model, optimizer, lambda module: nn.functional.cross_entropy(module(images), classes))


def _language_model(name: str) -> Job:
    from transformers import AutoModelForCausalLM, GPT2Config, LlamaConfig

    llama = LlamaConfig(
        vocab_size=32000,
        hidden_size=2048,
        intermediate_size=8192,
        num_hidden_layers=16,
        num_attention_heads=32,
        num_key_value_heads=8,
        tie_word_embeddings=True,
    )
    config, batch = {
        "gpt2": (GPT2Config(vocab_size=50304), (16, 1024)),
        "llama": (llama, (16, 1024)),
        "lora": (llama, (4, 1024)),
    }[name]
    model = AutoModelForCausalLM.from_config(config).train()
    if name == "lora":
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model.bfloat16(), LoraConfig(r=16, target_modules="all-linear"))
    tokens = torch.randint(config.vocab_size, batch)
    optimizer = torch.optim.AdamW(trained_in(model), lr=1e-6, fused=True)
    return Job(model, optimizer, lambda module: module(input_ids=tokens, labels=tokens, use_cache=False).loss)
