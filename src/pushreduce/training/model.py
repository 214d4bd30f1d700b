"""The model of a run: as it begins, and as a file brings it back."""

from __future__ import annotations

import os
import shutil
from copy import deepcopy
from pathlib import Path

import torch
from torch import nn

from pushreduce.training.settings.run import Settings
from pushreduce.workloads.interface import Workload

DTYPES = {"float32": torch.float32, "float64": torch.float64, "bfloat16": torch.bfloat16}


def initial_model(settings: Settings, workload: Workload, device: torch.device) -> nn.Module:
    """The model that a run begins with: the same for a seed, whatever the number of ranks.

    Raises:
        ValueError: the model does not fit the data, or --channels-last has no effect on it.
    """
    torch.manual_seed(settings.seed)
    model = workload.build_model().to(device, DTYPES[settings.training.dtype])
    if settings.training.channels_last:
        if not any(parameter.dim() == 4 for parameter in model.parameters()):
            raise ValueError(
                f"--channels-last: {settings.data.model} has no convolution of images: leave it out"
            )
        model.to(memory_format=torch.channels_last)
    return model


def compile_model(model: nn.Module) -> None:
    """Has `model` compile itself when it is first called; names and parameters stay as they are.

    Raises:
        ValueError: there is no C++ compiler, which torch.compile needs for processors and GPUs.
    """
    if shutil.which(os.environ.get("CXX", "g++")) is None:
        raise ValueError(
            "--compile needs a C++ compiler on every host: install g++ or set CXX, or leave it out"
        )
    model.compile()


def refuse_batch_of_one(model: nn.Module, workload: Workload) -> None:
    """Where a rank takes one sample a step, tries whether `model` can be trained so; it stays as it is.

    BatchNorm has nothing to normalise with where that sample leaves it one value a channel.

    Raises:
        ValueError: it cannot.
    """
    if workload.batch_size_per_rank > 1:
        return
    like = next(model.parameters())
    batch = next(workload.train_batches()).to(like.device, like.dtype)
    try:
        with torch.no_grad():
            workload.loss(deepcopy(model).train(), batch)
    except ValueError as error:
        raise ValueError(
            f"the model's BatchNorm cannot be trained with one sample a rank and step ({error}): give "
            "--batch-size-per-rank 2 or more (start fewer ranks if a shard has fewer), or a --model without BatchNorm"
        ) from error


def refuse_other_files(workload: Workload, directory: Path) -> None:
    """Compares what the workload's model means nothing without with what is kept in `directory`, if it is.

    Raises:
        ValueError: a file there has another content.
    """
    for name, content in workload.files_of_model().items():
        path = directory / name
        if path.is_file() and path.read_bytes() != content:
            raise ValueError(
                f"{path} is not that of {workload.name} as it is now, which the model would misread: "
                "give --data-dir and the like as in its run"
            )


def load_model(settings: Settings, workload: Workload, device: torch.device) -> nn.Module:
    """The workload's model with the weights of the file `settings.evaluate`.

    Raises:
        ValueError: as `load_weights` and `refuse_other_files`.
    """
    path = Path(settings.evaluate or "")
    refuse_other_files(workload, path.parent)
    model = initial_model(settings, workload, device)
    load_weights(model, path, f"{settings.data.model} on {settings.data.dataset}")
    return model


def load_weights(model: nn.Module, path: Path, name: str) -> None:
    """Gives `model`, for people `name`, the weights in the file at `path`, a plain state_dict.

    Raises:
        ValueError: no such file, no state_dict, or one of another model.
    """
    try:
        weights = torch.load(path, map_location="cpu", weights_only=True)
    except OSError as error:
        raise ValueError(
            f"{path} cannot be read ({error.strerror or error}): give a run's model.pt"
        ) from error
    except Exception as error:  # torch.load raises whatever a foreign file leads it to
        raise ValueError(
            f"{path} is no model file ({type(error).__name__}): give a run's model.pt"
        ) from error
    try:
        model.load_state_dict(weights)
    except (RuntimeError, AttributeError, TypeError) as error:
        reason = " ".join(str(error).split())[:200]
        raise ValueError(
            f"{path} holds another model than {name} ({reason}): give --model and --dataset as in its run"
        ) from error
