"""Builds a run's initial model, and loads a trained model from a file."""

from __future__ import annotations

import os
import shutil
from copy import deepcopy
from pathlib import Path

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.research.training.compute.autocast import is_imitated, precision_on
from pushreduce.research.training.global_batches import whole_stream_in
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.run import Settings
from pushreduce.workloads.interface import Workload

DTYPES = {"float32": torch.float32, "float64": torch.float64, "bfloat16": torch.bfloat16}


def initial_model(settings: Settings, workload: Workload, device: torch.device) -> nn.Module:
    """Returns the initial model. Its weights depend on the seed but not on the number of ranks.

    Raises:
        ValueError: The model does not fit the data, or --channels-last would have no effect on it.
    """
    training = settings.training
    if getattr(settings.of_workload, "gradient_checkpointing", False) and is_imitated(
        device, training.autocast
    ):
        raise ValueError(
            f"this CPU only imitates --autocast {training.autocast}, which a repeated forward pass would not: add "
            "--no-gradient-checkpointing or --autocast none"
        )
    torch.manual_seed(settings.seed)
    model = workload.build_on(
        device, DTYPES[settings.training.dtype], precision_on(device, settings.training.autocast)
    )
    if settings.training.channels_last:
        if not any(parameter.dim() == 4 for parameter in model.parameters()):
            raise ValueError(
                f"--channels-last has no effect because {settings.data.model} has no 2D convolutions: remove the option"
            )
        model.to(memory_format=torch.channels_last)
    return model


def compile_model(model: nn.Module) -> None:
    """Compiles `model` in place on its first call. Its parameters and their names do not change.

    Raises:
        ValueError: There is no C++ compiler, which `torch.compile` needs for both CPUs and GPUs.
    """
    if shutil.which(os.environ.get("CXX", "g++")) is None:
        raise ValueError(
            "--compile needs a C++ compiler on every host: install g++, set CXX, or remove --compile"
        )
    model.compile()


def check_batch_of_one(model: nn.Module, workload: Workload, global_batch_size: int | None = None) -> None:
    """Checks that `model` can be trained if a pass may get only one sample. The model is not modified.

    BatchNorm cannot compute statistics if the single sample gives it only one value per channel.

    Raises:
        ValueError: The model cannot be trained with a batch of one sample.
    """
    norms = (torch_private.NormWithStatistics, nn.GroupNorm)
    # The trial copies the model, which may not fit into memory twice.
    smallest = 2 if global_batch_size is None else 3  # A part of three samples would be cut into two and one.
    is_large = workload.batch_size_per_rank >= smallest and global_batch_size != 1
    if is_large or not any(isinstance(module, norms) for module in model.modules()):
        return
    parameter = next(model.parameters())
    batches = workload.train_batches() if global_batch_size is None else whole_stream_in(workload, 1).batches
    batch = next(batches).to(parameter.device, parameter.dtype)
    try:
        with torch.no_grad():
            workload.loss(deepcopy(model).train(), batch)
    except ValueError as error:
        option = "--global-batch-size" if global_batch_size == 1 else "--batch-size-per-rank"
        raise ValueError(
            f"the model's BatchNorm layers cannot be trained with a batch of one sample ({error}): use "
            f"{option} {smallest} or more (with fewer ranks if a shard is too small), or a --model "
            "without BatchNorm"
        ) from error


def check_model_files(workload: Workload, directory: Path) -> None:
    """Checks that the files the model depends on, such as its vocabulary, match any copies saved in `directory`.

    Raises:
        ValueError: A saved file differs from the workload's current one.
    """
    for name, content in workload.files_of_model().items():
        path = directory / name
        if path.is_file() and path.read_bytes() != content:
            raise ValueError(
                f"{path} does not match the current {workload.name} data or pretrained model: use the same --data-dir, "
                "--model, --lora-alpha and data options as the run that saved it, and its working directory if they "
                "are relative"
            )


def check_export_path(settings: Settings, workload: Workload) -> None:
    """Raises ValueError if a new run's final model would replace a folder, which may be the pretrained model."""
    if workload.exports and not settings.resume and settings.run_dir is not None:
        directory = RunDirectory(Path(settings.run_dir))
        # An existing run is refused with its own message.
        if os.path.lexists(directory.exported_model) and not directory.settings_yaml.exists():
            raise ValueError(f"the result would replace {directory.exported_model}: choose another --run-dir")


def load_model(settings: Settings, workload: Workload, device: torch.device) -> nn.Module:
    """Returns the workload's model with the weights from the file `settings.evaluate`.

    Raises:
        ValueError: See `load_weights` and `check_model_files`.
    """
    path = Path(settings.evaluate or "")
    check_model_files(workload, path.parent)
    model = initial_model(settings, workload, device)
    load_weights(model, path, f"{settings.data.model} on {settings.data.dataset}")
    return model


def load_weights(model: nn.Module, path: Path, name: str) -> None:
    """Loads the state dict at `path` into `model`. Error messages refer to the model as `name`.

    Raises:
        ValueError: The file is missing, is not a state dict, or belongs to a different model.
    """
    try:
        weights = torch.load(path, map_location="cpu", weights_only=True)
    except OSError as error:
        raise ValueError(
            f"{path} cannot be read ({error.strerror or error}): pass the model.pt of a run"
        ) from error
    except Exception as error:  # torch.load can raise any exception on an unknown file.
        raise ValueError(
            f"{path} is not a model file ({type(error).__name__}): pass the model.pt of a run"
        ) from error
    try:
        model.load_state_dict(weights)
    except (RuntimeError, AttributeError, TypeError) as error:
        reason = " ".join(str(error).split())[:200]
        raise ValueError(
            f"{path} holds another model, not {name} ({reason}): use the same --model and --dataset as the run "
            "that trained it"
        ) from error
