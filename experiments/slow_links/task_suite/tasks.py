"""The tasks of the suite, each of which is a problem with its optimizer and its length."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import nn

from experiments.slow_links.task_suite import problems
from pushreduce.research.training.schedule import build_optimizer
from pushreduce.research.training.settings.optimizer import OptimizerSettings


@dataclass(frozen=True)
class Task:
    title: str
    problem: Callable[[], problems.Problem]
    optimizer: Callable[[nn.Module], torch.optim.Optimizer]
    rate: float
    """The learning rate at the end of the warm-up."""
    num_steps: int
    batch_size: int


def _muon_or_adamw(name: str) -> Callable[[nn.Module], torch.optim.Optimizer]:
    settings = OptimizerSettings(adam_betas=(0.9, 0.95), weight_decay=0.1, decay_norms_and_biases=False)
    return partial(build_optimizer, replace(settings, optimizer=name))


def _adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], fused=True)


def _adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters(), betas=(0.9, 0.98), fused=True)


def _sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), momentum=0.9, nesterov=True, weight_decay=5e-4, fused=True)


def _rmsprop(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.RMSprop(model.parameters())


def _trainers_adamw(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), weight_decay=0.0, fused=True)


TASKS = {
    "adamw": Task("Pre-training, AdamW", problems.pretraining, _muon_or_adamw("adamw"), 5e-3, 300, 4),
    "classifier": Task("Text classifier, AdamW", problems.classifier, _adamw, 5e-4, 150, 8),
    "convolutional": Task("LeNet, SGD", partial(problems.fashion, "lenet"), _sgd, 0.1, 400, 16),
    "muon": Task("Pre-training, Muon", problems.pretraining, _muon_or_adamw("muon"), 0.01, 300, 4),
    "recurrent": Task("LSTM, RMSprop", problems.recurrent, _rmsprop, 4e-3, 400, 16),
    "denoising": Task("Denoising CNN, Adam", problems.denoising, _adam, 0.01, 300, 8),
    "perceptron": Task("Perceptron, SGD", partial(problems.fashion, "mlp"), _sgd, 0.1, 900, 16),
    "translation": Task("Translation, Adam", problems.translation, _adam, 6e-3, 300, 160),
    "short-lora-text": Task(
        "Short LoRA on distilgpt2", partial(problems.fine_tuning, lora_rank=16), _adamw, 2e-3, 24, 4
    ),
    "short-lora-chats": Task("Short LoRA on SmolLM2", problems.lora, _adamw, 2e-3, 32, 4),
    "short-fine-tuning": Task("Short fine-tuning of distilgpt2", problems.fine_tuning, _adamw, 2e-4, 24, 4),
    "adapters": Task("LoRA on two layers, AdamW", problems.adapters, _adamw, 1e-4, 60, 4),
    "preferences": Task("DPO with LoRA, AdamW", problems.preferences, _adamw, 5e-6, 60, 4),
    "little-data": Task("Perceptron on little data, AdamW", problems.little_data, _adamw, 2e-4, 300, 32),
    "readme": Task("The README's example", problems.readme_example, _trainers_adamw, 2e-3, 400, 96),
}
