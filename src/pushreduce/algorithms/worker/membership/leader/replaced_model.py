"""Keeps a host's model when that of other hosts replaces it, as after a partition."""

from __future__ import annotations

from pathlib import Path

import torch
from torch import nn

from pushreduce.algorithms.worker.membership.description import short_hash
from pushreduce.algorithms.worker.membership.ledger import Version
from pushreduce.settings.atomic_file import atomic_file


def keep(model: nn.Module, version: Version, folder: Path) -> str:
    """Saves the model's `state_dict` without its frozen weights, and returns a line for the user.

    A file is named after the start of the job from which the model descends. A bad link thus cannot fill the disk, and
    a file is only replaced by a later model of the same training.
    """
    path = folder / f"replaced-{short_hash(version.origin)}.pt"
    frozen = {
        name
        for name, parameter in model.named_parameters(remove_duplicate=False)
        if not parameter.requires_grad
    }
    state = {name: value for name, value in model.state_dict().items() if name not in frozen}
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with atomic_file(path) as file:
            torch.save(state, file)
    except (OSError, RuntimeError) as error:  # torch reports a full disk as a RuntimeError.
        return f"warning: this host's replaced model cannot be saved in {path} ({error})"
    return f"this host's replaced model, with {version.samples:,} samples, is kept in {path}"
