"""The learning-rate schedule and the local optimizer.

The learning rate is a function of the global sample count, because workers may take different numbers of steps. Its
peak is base_lr x global batch size / reference batch size (the linear scaling rule of Goyal et al. 2017). The global
batch is the samples that all ranks process between two updates of one worker. Ranks that are much slower than
the fastest do not count, because the rate that suits their samples is too high for the fastest one's own steps. The
rule also fails once the batch is large, so `max_lr_scaling` can end the scaling there.
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import nn

from pushreduce.algorithms.components.combined_optimizer import CombinedOptimizer
from pushreduce.algorithms.components.hidden_matrices import hidden_matrices
from pushreduce.research.training.settings.optimizer import OptimizerSettings
from pushreduce.research.training.settings.run import Settings
from pushreduce.workloads.interface import Workload


class LearningRate:
    """A linear warm-up followed by a constant, step, cosine or inverse-square-root schedule.

    Args:
        settings: The base learning rate, the schedule and its epochs.
        global_batch_size: The samples in one step of all ranks, including gradient accumulation.
        num_train_samples: The samples in one epoch.
        epochs: The length of the run. The cosine schedule ends there.
        max_batch_size: The largest global batch to which the rate is scaled.
    """

    def __init__(
        self,
        settings: OptimizerSettings,
        *,
        global_batch_size: int,
        num_train_samples: int,
        epochs: float,
        max_batch_size: float = math.inf,
    ) -> None:
        self.settings = settings
        self.num_train_samples = num_train_samples
        self.epochs = epochs
        self.is_limited = settings.learning_rate is None and global_batch_size > max_batch_size
        """Whether `max_batch_size` has lowered the rate."""
        scaled_to = min(global_batch_size, max_batch_size)
        self.peak = settings.peak_rate(scaled_to)
        # Compare the batch sizes and not the learning rates, because 0.1 * 96 / 96 > 0.1 in floating point.
        is_scaled_up = settings.learning_rate is None and scaled_to > settings.reference_batch_size
        self.start = settings.base_lr if is_scaled_up else 0.0
        self.warmup_epochs = (
            settings.warmup_epochs or settings.warmup_steps * global_batch_size / num_train_samples
        )

    @classmethod
    def of_run(cls, settings: Settings, workload: Workload, num_ranks: int) -> LearningRate:
        optimizer = settings.optimizer
        return cls(
            optimizer,
            global_batch_size=optimizer.counted_batch_size(workload.batch_size_per_rank, num_ranks),
            num_train_samples=workload.num_train_samples,
            epochs=settings.training.epochs,
            max_batch_size=optimizer.max_scaled_batch_size(workload.batch_size_per_rank),
        )

    def __call__(self, samples: int) -> float:
        """Returns the learning rate for the step that starts after `samples` global samples."""
        epoch = samples / self.num_train_samples
        warmup = self.warmup_epochs
        if epoch < warmup:
            return self.start + (self.peak - self.start) * epoch / warmup
        match self.settings.schedule:
            case "constant":
                return self.peak
            case "step":
                return self.peak * self.settings.decay_factor ** sum(
                    e <= epoch for e in self.settings.decay_epochs
                )
            case "inverse-sqrt":  # Vaswani et al. 2017, equation 3
                return self.peak * math.sqrt(warmup / epoch)
            case "cosine":
                done = min(1.0, (epoch - warmup) / max(self.epochs - warmup, 1e-12))
                min_factor = self.settings.min_lr_factor
                return self.peak * (min_factor + (1.0 - min_factor) * 0.5 * (1.0 + math.cos(math.pi * done)))


def build_optimizer(
    settings: OptimizerSettings, model: nn.Module, *, takes_scaler: bool = False
) -> torch.optim.Optimizer:
    """Returns the local optimizer. The loop sets its learning rate before every step.

    Args:
        takes_scaler: Whether a `GradScaler` is used. If so, the optimizer is fused, because fused optimizers skip a
            step that overflowed on the device. The others would synchronise with the device in every step.
    """
    # On a GPU, Adam's other implementation needs one more copy of the weights during its step.
    is_adam_on_gpu = settings.optimizer in ("adam", "adamw") and next(model.parameters()).is_cuda
    fused = True if takes_scaler or is_adam_on_gpu else None
    common: dict[str, Any] = {"lr": settings.base_lr, "weight_decay": settings.weight_decay, "fused": fused}
    groups = _parameter_groups(settings, model)
    match settings.optimizer:
        case "sgd":
            sgd = torch.optim.SGD(groups, momentum=settings.momentum, nesterov=settings.nesterov, **common)
            if takes_scaler and settings.momentum > 0:
                # The fused SGD of torch 2.14 allocates momentum buffers in its first step and leaves them uninitialised
                # if that step is skipped, as the first steps with loss scaling usually are. Zero is their correct
                # initial value.
                for parameter in model.parameters():
                    if parameter.requires_grad:
                        sgd.state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
            return sgd
        case "adam" | "adamw" as name:
            kind = torch.optim.Adam if name == "adam" else torch.optim.AdamW
            return kind(groups, betas=settings.adam_betas, **common)
        case "muon":
            return build_muon(settings, model, groups)


def _parameter_groups(settings: OptimizerSettings, model: nn.Module) -> list[dict[str, Any]]:
    """Returns the parameter groups. Norms and biases get a group without weight decay if the settings ask for it."""
    parameters = list(model.parameters())
    if settings.decay_norms_and_biases:
        return [{"params": parameters}]
    return [
        {"params": [parameter for parameter in parameters if parameter.dim() > 1]},
        {"params": [parameter for parameter in parameters if parameter.dim() <= 1], "weight_decay": 0.0},
    ]


def build_muon(
    settings: OptimizerSettings, model: nn.Module, groups: list[dict[str, Any]]
) -> torch.optim.Optimizer:
    """Returns the optimizer. AdamW keeps `groups`, apart from the parameters that Muon takes.

    Raises:
        ValueError: The model has no hidden matrix.
    """
    matrices = hidden_matrices(model)
    if not matrices:
        raise ValueError(
            "--optimizer muon updates the matrices of hidden linear layers, but this model has none: use adamw"
        )
    common: dict[str, Any] = {"lr": settings.base_lr, "weight_decay": settings.weight_decay}
    # With this scale, Muon's updates are about as large as AdamW's, so one learning rate serves both.
    optimizers: list[torch.optim.Optimizer] = [
        torch.optim.Muon(matrices, momentum=settings.muon_momentum, adjust_lr_fn="match_rms_adamw", **common)
    ]
    taken = set(matrices)
    groups = [
        group | {"params": [parameter for parameter in group["params"] if parameter not in taken]}
        for group in groups
    ]
    if groups := [group for group in groups if group["params"]]:
        optimizers.append(torch.optim.AdamW(groups, betas=settings.adam_betas, **common))
    return CombinedOptimizer(optimizers)
