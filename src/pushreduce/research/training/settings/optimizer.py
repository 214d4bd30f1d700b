"""The settings of the local optimizer and its learning rate."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import ClassVar, Literal

from pushreduce.settings.section import OnlyWith, Section, SettingsError


@dataclass(frozen=True)
class OptimizerSettings(Section):
    """The local optimizer and its learning-rate schedule.

    The schedule is a function of the number of samples that all workers together have processed.
    """

    optimizer: Literal["sgd", "adam", "adamw", "muon"] = "sgd"
    """The optimizer of a worker's local step. muon is Muon for the matrices of hidden linear layers, scaled to suit
    the same learning rate as the adamw that it uses for all other parameters.
    """
    base_lr: float = 0.1
    """The learning rate for a global batch of --reference-batch-size. It is scaled linearly to the run's global batch.
    """
    reference_batch_size: int = 256
    """The global batch size to which --base-lr refers."""
    momentum: float = 0.9
    """The momentum of sgd."""
    nesterov: bool = True
    """Use Nesterov momentum in sgd."""
    adam_betas: tuple[float, float] = (0.9, 0.999)
    """The decay rates of the running means of the gradient and of its square, in adam, adamw and muon."""
    weight_decay: float = 1e-4
    """The weight decay. sgd and adam add it to the gradient (L2 penalty), and adamw and muon decouple it."""
    decay_norms_and_biases: bool = True
    """Apply weight decay to one-dimensional parameters too, that is, to biases and normalisation layers."""
    ema_decay: float | None = None
    """Evaluate and save an exponential moving average of the consensus model, which decays by this factor every
    --reference-batch-size samples. By default there is no moving average.
    """
    max_grad_norm: float | None = None
    """Clip the gradient to this L2 norm before the optimizer's step. By default it is not clipped."""
    accumulation_steps: int = 1
    """The number of backward passes per step. Their gradients are averaged."""
    global_batch_size: int | None = field(default=None, kw_only=True)
    """Train on this many samples in each step, however many ranks there are. The ranks divide each batch, by their
    speeds with --algorithm auto or allreduce, or with --forecast. --batch-size-per-rank is then only the largest piece
    that a rank computes at once. With --pace own among fixed hosts, each rank takes whole batches of this size instead.
    """
    schedule: Literal["constant", "step", "cosine", "inverse-sqrt"] = "cosine"
    """The learning-rate schedule after the warm-up. inverse-sqrt decays with the square root of the samples seen."""
    min_lr_factor: float = 0.0
    """The fraction of the peak learning rate at which --schedule cosine ends. 0.1 is usual for language models."""
    warmup_epochs: float = 0.0
    """The length of the linear warm-up. It starts from the unscaled --base-lr, or from 0 if scaling does not raise the
    learning rate.
    """
    warmup_steps: int = 0
    """The length of the warm-up in steps, as an alternative to --warmup-epochs."""
    decay_epochs: tuple[float, ...] = (30.0, 60.0, 80.0)
    """The epochs at which --schedule step multiplies the learning rate by --decay-factor."""
    decay_factor: float = 0.1
    """The factor by which --schedule step multiplies the learning rate."""
    muon_momentum: float = 0.95
    """The Nesterov momentum of Muon."""
    lr_scaling_ranks: int | None = None
    """Scale --base-lr to the batches of at most this many ranks. By default all count, but streaming leaves out
    those that are much slower than the fastest.
    """
    learning_rate: float | None = None
    """The peak learning rate, which is used as it is, in place of --base-lr and its scaling."""
    # The parser fills this in, and programs rely on `parse([])` being equal to the default settings.
    max_lr_scaling: float | None = field(default=None, compare=False)
    """Further ranks do not raise the learning rate above this multiple of --base-lr. A new run has 1, or 0.25 on
    digits, or its recipe's value. It has no limit if you give --base-lr.
    """

    INTERVALS: ClassVar[dict[str, str]] = {
        "base_lr": "(0, inf)",
        "reference_batch_size": "[1, inf)",
        "learning_rate": "(0, inf)",
        "lr_scaling_ranks": "[1, inf)",
        "max_lr_scaling": "(0, inf)",
        "momentum": "[0, 1)",
        "muon_momentum": "[0, 1)",
        "adam_betas": "[0, 1)",
        "weight_decay": "[0, inf)",
        "ema_decay": "(0, 1)",
        "max_grad_norm": "(0, inf)",
        "accumulation_steps": "[1, inf)",
        "global_batch_size": "[1, 1048576]",
        "min_lr_factor": "[0, 1]",
        "warmup_epochs": "[0, inf)",
        "warmup_steps": "[0, inf)",
        "decay_epochs": "(0, inf)",
        "decay_factor": "(0, 1]",
    }
    ONLY_WITH = (
        OnlyWith(("momentum", "nesterov"), "optimizer", ("sgd",)),
        OnlyWith(("adam_betas",), "optimizer", ("adam", "adamw", "muon")),
        OnlyWith(("muon_momentum",), "optimizer", ("muon",)),
        OnlyWith(("min_lr_factor",), "schedule", ("cosine",)),
        OnlyWith(("decay_epochs", "decay_factor"), "schedule", ("step",)),
    )

    @property
    def rate_option(self) -> str:
        """The option to recommend for another rate. Giving --base-lr would lift the limit of its scaling."""
        return "--learning-rate" if self.learning_rate or self.max_lr_scaling else "--base-lr"

    def samples_of_step(self, batch_size_per_rank: int, num_ranks: int) -> int:
        """Returns the samples that `num_ranks` ranks together train on in a step."""
        return self.global_batch_size or batch_size_per_rank * self.accumulation_steps * num_ranks

    def counted_batch_size(self, batch_size_per_rank: int, num_ranks: int) -> int:
        """Returns the samples in a step of those ranks that count for the learning rate."""
        return self.samples_of_step(batch_size_per_rank, min(num_ranks, self.lr_scaling_ranks or num_ranks))

    def max_scaled_batch_size(self, batch_size_per_rank: int) -> float:
        """Returns the largest global batch to which the learning rate is scaled."""
        limit = (self.max_lr_scaling or math.inf) * self.reference_batch_size
        return max(self.samples_of_step(batch_size_per_rank, 1), limit)

    def peak_rate(self, scaled_batch_size: float) -> float:
        """Returns the learning rate at the end of the warm-up, if --base-lr is scaled to this global batch."""
        return self.learning_rate or self.base_lr * scaled_batch_size / self.reference_batch_size

    def check(self) -> None:
        if self.weight_decay == 0 and not self.decay_norms_and_biases:
            raise SettingsError("--no-decay-norms-and-biases has no effect without --weight-decay: remove it")
        if self.optimizer == "sgd" and self.nesterov and self.momentum == 0:
            raise SettingsError("--nesterov needs a momentum: add --no-nesterov or set --momentum above 0")
        if self.warmup_epochs > 0 and self.warmup_steps > 0:
            raise SettingsError(
                "--warmup-epochs and --warmup-steps both set the warm-up: give only one of them"
            )
        if self.schedule == "inverse-sqrt" and self.warmup_epochs == self.warmup_steps == 0:
            raise SettingsError(
                "--schedule inverse-sqrt decays from the end of the warm-up: add --warmup-steps"
            )
        if self.schedule == "step" and not self.decay_epochs:
            raise SettingsError(
                "--decay-epochs is empty: give at least one epoch, or use --schedule constant"
            )
        if any(a >= b for a, b in zip(self.decay_epochs, self.decay_epochs[1:], strict=False)):
            raise SettingsError(f"--decay-epochs {self.decay_epochs} must increase: put them in order")
