"""The tasks, the rules and the seeds of the suite."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from torch import nn

from experiments.slow_links.task_suite import problems
from pushreduce.research.training.schedule import build_optimizer
from pushreduce.research.training.settings.optimizer import OptimizerSettings

HERE = Path(__file__).parent
STEP_SECONDS, LATENCY_SECONDS = 0.5, 1e-3
"""Every task is simulated with this step time, at which GPT-2 can send 2.7 bits per parameter over 1 Gbit/s."""
SEEDS = (0, 1, 2)
"""Learning rates are tuned with the first."""


@dataclass(frozen=True)
class Task:
    title: str
    problem: Callable[[], problems.Problem]
    optimizer: Callable[[nn.Module], torch.optim.Optimizer]
    first_rate: float
    """The search for the best learning rate starts here, and moves by factors of 2."""
    num_steps: int
    batch_size: int
    """It is that of one worker."""
    num_workers: int = 4
    is_for_tuning: bool = False
    """Whether the rule of `streaming` was tuned on it."""
    variant_of: str = ""
    """The task whose runs on one machine it shares."""
    rate_factor: float = 1.0
    """The workers' learning rate over DDP's best."""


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


_tuning = partial(Task, is_for_tuning=True)
TASKS = {
    "adamw": _tuning("Pre-training, AdamW", problems.pretraining, _muon_or_adamw("adamw"), 5e-3, 300, 4),
    "classifier": _tuning("Text classifier, AdamW", problems.classifier, _adamw, 5e-4, 150, 8),
    "convolutional": _tuning("LeNet, SGD", partial(problems.fashion, "lenet"), _sgd, 0.1, 400, 16),
    "muon": _tuning("Pre-training, Muon", problems.pretraining, _muon_or_adamw("muon"), 0.01, 300, 4),
    "recurrent": _tuning("LSTM, RMSprop", problems.recurrent, _rmsprop, 4e-3, 400, 16),
    "denoising": Task("Denoising CNN, Adam", problems.denoising, _adam, 0.01, 300, 8),
    "perceptron": Task("Perceptron, SGD", partial(problems.fashion, "mlp"), _sgd, 0.1, 900, 16),
    "translation": Task("Translation, Adam", problems.translation, _adam, 6e-3, 300, 160),
    "fine-tuning": Task("Fine-tuning distilgpt2, AdamW", problems.fine_tuning, _adamw, 2e-4, 60, 1, 2),
    "lora": Task("LoRA on SmolLM2, AdamW", problems.lora, _adamw, 1e-3, 60, 2, 2),
}
_SHORT_TEXT = partial(problems.fine_tuning, 32)
SHORT_TASKS = {
    "short-lora-text": _tuning(
        "Short LoRA on distilgpt2", partial(_SHORT_TEXT, lora_rank=16), _adamw, 2e-3, 24, 4
    ),
    "short-lora-chats": Task("Short LoRA on SmolLM2", problems.lora, _adamw, 2e-3, 32, 4),
    "short-fine-tuning": Task("Short fine-tuning of distilgpt2", _SHORT_TEXT, _adamw, 2e-4, 24, 4),
}
"""With divided batches, these replace the tasks whose batches are too small for four hosts."""
DIVIDED_TASKS = {name: each for name, each in TASKS.items() if each.batch_size >= 4} | SHORT_TASKS


def _add_variant(base: str, suffix: str, title: str, **changes: object) -> None:
    title = f"{TASKS[base].title}, {title}"
    TASKS[f"{base}-{suffix}"] = replace(
        TASKS[base], title=title, variant_of=base, is_for_tuning=False, **changes
    )


_add_variant("adamw", "8", "8 workers", num_workers=8)
_add_variant("convolutional", "8", "8 workers", num_workers=8)
_SKEWED = partial(problems.fashion, "lenet", shards="dirichlet", dirichlet_alpha=0.5)
_add_variant("convolutional", "skewed", "non-IID", problem=_SKEWED)
for _name in ("adamw", "convolutional"):
    _add_variant(_name, "low", "a third of the rate", rate_factor=1 / 3)
    _add_variant(_name, "high", "three times the rate", rate_factor=3.0)
for _name in ("classifier", "fine-tuning"):
    _add_variant(_name, "low", "an eighth of the rate", rate_factor=1 / 8)
_SAME_MODEL_TASKS = {
    "adapters": _tuning("LoRA on two layers, AdamW", problems.adapters, _adamw, 1e-4, 60, 4),
    "preferences": Task("DPO with LoRA, AdamW", problems.preferences, _adamw, 5e-6, 60, 4),
    "little-data": Task("Perceptron on little data, AdamW", problems.little_data, _adamw, 2e-4, 300, 32),
}
ALL_TASKS = TASKS | SHORT_TASKS | _SAME_MODEL_TASKS


class Rule(NamedTuple):
    title: str
    options: str
    link_bits: float
    """The bits per parameter that the simulated link can average during one step."""
    speeds: tuple[float, ...] = ()
    """If they are given, these hosts replace the task's workers, and train for as long as the first would alone."""
    divides: bool = False
    """Whether those hosts instead divide the batches of one machine's job."""


ALONE, DDP, FLEET = "alone", "ddp", "fleet"
FORECAST, STREAMING = "--algorithm forecast", "--algorithm streaming"
WHITENED = f"{STREAMING} --outer whitened"
_LOCAL = "--algorithm localsgd --local-steps"
RULES = {
    "streaming-2.5": Rule("`streaming`, 2.5 bits", WHITENED, 2.5),
    "streaming-0.25": Rule("`streaming`, 0.25 bits", WHITENED, 0.25),
    FLEET: Rule("`streaming` on unequal hosts", WHITENED, 2.5, speeds=(1, 1 / 2, 1 / 4, 1 / 4)),
    "isoloco": Rule(
        "IsoLoCo",
        f"{_LOCAL} 5 --num-fragments 3 --staleness 2 --compression 4bit:hadamard --outer isoloco --outer-lr 0.8 "
        "--outer-momentum 0.7",
        2.5,
    ),
    "compressed-lasgd": Rule("LASGD, 2 bits", "--algorithm lasgd --compression 2bit:hadamard", 2.5),
    "look-ahead": Rule(
        "Pipe-SGD, 2 bits", "--algorithm pipesgd --look-ahead 1.0 --compression 2bit:hadamard", 2.5
    ),
    "powersgd": Rule("PowerSGD", "--algorithm powersgd --residual feedback --compression-rank 4", 2.5),
    "diloco": Rule("DiLoCo", f"{_LOCAL} 10 --outer nesterov --outer-lr 1.0 --outer-momentum 0.25", 2.5),
    "sparseloco": Rule(
        "SparseLoCo",
        f"{_LOCAL} 15 --outer sparseloco --outer-lr 0.6 --outer-momentum 0.95 --compression topk:0.013",
        0.03,
    ),
}
DIVIDED_RULES = {
    f"divided-{'+'.join(map(str, fleet))}-{bits}": Rule(
        f"{' + '.join(map(str, fleet))}, {bits} bits",
        WHITENED,
        bits,
        tuple(each / max(fleet) for each in fleet),
        True,
    )
    for bits in (2.5, 0.25)
    for fleet in ((3, 1), (1, 1), (1, 1, 1, 1))
}
SAME_MODEL_RULES = {
    f"same-{'+'.join(map(str, fleet))}-{bits}": Rule(
        f"{' + '.join(map(str, fleet))}, {bits} bits",
        FORECAST if bits >= 3 else STREAMING,
        1.1 * bits * sum(fleet) / max(fleet),  # The margin is for the scales and the latency.
        tuple(each / max(fleet) for each in fleet),
        True,
    )
    for bits, fleets in {
        4: [(1, 1), (3, 1), (1, 1, 1, 1)],
        3: [(1, 1, 1, 1)],
        1: [(1, 1), (1, 1, 1, 1)],
        0.25: [(1, 1, 1, 1)],
    }.items()
    for fleet in fleets
}
"""Their links carry that many bits per weight during a divided step."""
ALL_RULES = RULES | DIVIDED_RULES | SAME_MODEL_RULES


class Run(NamedTuple):
    task: str
    rule: str
    """A key of `ALL_RULES`, `ALONE` or `DDP`."""
    steps: int
    rate: float
    seed: int
