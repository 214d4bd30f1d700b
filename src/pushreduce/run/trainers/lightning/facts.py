"""Compares the job of a Lightning `Trainer` between the hosts before the first step.

`compare` gathers names with short texts, such as "max_epochs" with "3", and all ranks must call it. Its last argument
names that call in error messages.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from pushreduce.algorithms.worker.membership.description import describe_samples
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.job import job_facts, own_code
from pushreduce.run.trainers.facts import (
    compare,
    describe_data,
    describe_in_worker,
    describe_model,
    of_model,
)

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_ARGUMENTS = (
    "max_epochs min_epochs max_steps min_steps accumulate_grad_batches precision gradient_clip_val "
    "gradient_clip_algorithm limit_train_batches limit_val_batches val_check_interval check_val_every_n_epoch "
    "num_sanity_val_steps log_every_n_steps reload_dataloaders_every_n_epochs"
).split()
"""The names of the trainer's attributes that are compared."""
_OPTIMIZER_OPTIONS = ("lr", "weight_decay", "momentum", "betas", "eps")
_MONITOR_OPTIONS = (
    "monitor",
    "mode",
    "patience",
    "min_delta",
    "save_top_k",
    "every_n_epochs",
    "_every_n_train_steps",
)
"""The attributes of `EarlyStopping` and `ModelCheckpoint` that are compared, where they exist."""


def compare_set_up(trainer: Trainer, ranks: Communicator) -> None:
    """Raises UsageError on all ranks if their code, models or trainers differ. It is collective."""
    module = trainer.lightning_module
    monitors = [*trainer.early_stopping_callbacks, *trainer.checkpoint_callbacks]
    facts = {
        **own_code.facts(),  # These are digests of the script and of the user's own modules.
        **of_model(module),  # These are the layers' classes and attributes, and the dtypes.
        job_facts.MODEL: describe_model(module),  # This is the number of weights and a digest.
        **{name: str(getattr(trainer, name)) for name in _ARGUMENTS},
        **{
            f"{type(callback).__name__}'s {name.lstrip('_')}": str(getattr(callback, name))
            for callback in monitors
            for name in _MONITOR_OPTIONS
            if hasattr(callback, name)
        },
    }
    compare(facts, ranks, "fit()")


def compare_training(trainer: Trainer, ranks: Communicator) -> None:
    """Raises UsageError on all ranks if their data, optimizers or resumed steps differ. It is collective.

    These facts are known only when training starts, after Lightning has loaded any checkpoint.
    """
    loop = trainer.fit_loop
    # Each of these is a list of loaders. Without validation, Lightning's combined loader is None.
    training = loop._combined_loader.flattened
    validation = getattr(loop.epoch_loop.val_loop._combined_loader, "flattened", [])
    groups = [group for optimizer in trainer.optimizers for group in optimizer.param_groups]
    facts = {
        "the step of the checkpoint in ckpt_path": str(trainer.global_step),
        job_facts.TRAINING_SET: _describe_sets(training),
        job_facts.EVALUATION_SET: _describe_sets(validation),
        "the training loader's batch_size": str([getattr(loader, "batch_size", None) for loader in training]),
        "the number of batches in an epoch": str(trainer.num_training_batches),
        **{f"the optimizer's {name}": _describe_setting(groups, name) for name in _OPTIMIZER_OPTIONS},
    }
    compare(facts, ranks, "the start of training")


def _describe_sets(loaders: list[Any]) -> str:
    """Returns the lengths and digests of the loaders' data sets. A loader without a data set counts as a stream."""
    described = []
    for loader in loaders:
        # Reading a sample in this process might open a file, which the loader's workers would inherit.
        in_worker = partial(describe_in_worker, getattr(loader, "multiprocessing_context", None))
        read = in_worker if getattr(loader, "num_workers", 0) else describe_samples
        described.append(describe_data(getattr(loader, "dataset", iter(())), read))
    return ", ".join(described) or "missing"


def _describe_setting(groups: list[dict[str, Any]], name: str) -> str:
    """Returns a text with the value that a setting has in each parameter group."""
    values: list[Any] = [group.get(name) for group in groups]
    # Tensors become plain numbers, because a tensor's own text would name its device.
    return str([value.tolist() if hasattr(value, "tolist") else value for value in values])
