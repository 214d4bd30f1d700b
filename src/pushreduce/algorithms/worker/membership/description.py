"""Describes a host's model, optimizer and data in short texts, which must be equal for it to join the others."""

from __future__ import annotations

import hashlib
import random
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from numbers import Real
from typing import Any, Protocol

import numpy as np
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.differing import checksums_of, is_plain
from pushreduce.algorithms.base.local_update import LocalUpdater
from pushreduce.algorithms.base.rank_local import rank_local_tensors, unwrapped
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.communication.runtime.host_facts import digest

_OF_DEVICE = {"foreach", "fused", "capturable", "differentiable"}
"""The arguments of an optimizer that choose its kernels and not its result, so that hosts may differ in them."""
_NUM_COMPARED_SAMPLES = 16
_MAX_ROWS = 10_000
"""The largest number of a table's rows that enter its digest."""
_INTEGERS = (torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64)


class Sharded(Protocol):
    """What an algorithm cannot see of a host that shards its model."""

    optimizer: torch.optim.Optimizer
    frozen_checksums: list[int]

    @property
    def updater(self) -> LocalUpdater: ...


def describe_worker(algorithm: Algorithm, sharded: Sharded | None) -> dict[str, str]:
    """Describes the model and the optimizer, in the same way whether or not the host shards them."""
    model = algorithm.model
    trained = algorithm.parameters.parameters
    real = sharded or algorithm
    layout = [
        (*tensor.shape, *tensor.stride(), str(tensor.dtype)) for tensor in (*trained, *shared_buffers(model))
    ]
    kinds = [type(module).__name__ for module in unwrapped(model).modules()]
    frozen = set(model.parameters()) - {*trained, *rank_local_tensors(model)}
    plain = (parameter for parameter in model.parameters() if parameter in frozen and is_plain(parameter))
    checksums = sharded.frozen_checksums if sharded else checksums_of(plain)
    return {
        "the number of trainable weights": str(algorithm.parameters.num_elements),
        "the checksum of the model's layers, shapes and types": short_hash([layout, kinds]),
        "the checksum of the frozen weights": short_hash(checksums),
        **describe_optimizer(real.optimizer),
        "max_grad_norm": str(real.updater.max_grad_norm),
    }


def shared_buffers(model: nn.Module) -> list[torch.Tensor]:
    """Returns the buffers that a joiner receives."""
    saved = model.state_dict().keys()
    local = rank_local_tensors(model)
    return [
        buffer
        for name, buffer in model.named_buffers()
        if name in saved and buffer not in local and is_plain(buffer)
    ]


def describe_optimizer(optimizer: torch.optim.Optimizer) -> dict[str, str]:
    """Returns the optimizer's class and hyperparameters as texts that hosts can compare.

    It goes by the constructor's arguments, because a schedule changes the values in the parameter groups.
    """
    parts = parts_of(optimizer)
    found = {"the optimizer": " and ".join(type(part).__name__ for part in parts)}
    for number, part in enumerate(parts, 1):
        owner = f"optimizer {number}" if len(parts) > 1 else "the optimizer"
        for name, value in part.defaults.items():
            if name not in _OF_DEVICE:
                found[f"{owner}'s {name}"] = _text_of(value)
    return found


def _text_of(value: Any) -> str:
    if isinstance(value, tuple | list):
        return f"({', '.join(map(_text_of, value))})"
    if isinstance(value, bool | str | None):
        return str(value)
    if isinstance(value, Real):
        return f"{float(value):g}"
    # A schedule changes a tensor in place, and another object's text may include its address in memory.
    return type(value).__name__


def describe_samples(dataset: Any) -> dict[str, str]:
    """Reads a few samples from all over a data set, with fixed seeds for its augmentations."""
    if not hasattr(dataset, "__getitem__"):
        return {}
    rows = np.unique(np.linspace(0, len(dataset) - 1, _NUM_COMPARED_SAMPLES).astype(int)).tolist()

    def read() -> dict[str, list[str]]:
        by_field: dict[str, list[str]] = {}
        with _fixed_seeds():
            for row in rows:
                for field, summary in _summaries_of(dataset[row], ""):
                    by_field.setdefault(field, []).append(summary)
        return by_field

    first, second = read(), read()
    # An augmentation with a generator of its own would differ between the hosts too.
    steady = sorted(item for item in first.items() if second.get(item[0]) == item[1])
    return {"the checksum of some samples of the sampler's data set": short_hash(steady)}


def describe_split(dataset: object) -> str:
    """Returns a hash of a `Subset`'s indices, which differs between the ranks after an unseeded `random_split`.

    It reads no samples, because that could open files that a loader's processes must not share.
    """
    return short_hash(np.asarray(dataset.indices).tolist()) if isinstance(dataset, Subset) else ""


def describe_labels(dataset: object) -> str:
    """Returns a hash of the labels and tokens in a data set of torch, torchvision or Hugging Face.

    It leaves out floating-point values, because the last digits of computed ones depend on the processor.
    """
    match dataset:
        case Subset():
            return describe_labels(dataset.dataset)
        case ConcatDataset():
            return short_hash([describe_labels(part) for part in dataset.datasets])
        case TensorDataset():
            return _hash_of_integers(dataset.tensors)
        case object(targets=torch.Tensor() as targets):
            return _hash_of_integers([targets])
        case object(targets=[*targets]) if all(type(target) is int for target in targets):
            return _hash_of_integers([torch.tensor(targets, device="cpu")])
    return short_hash(digests_of_tokens(dataset))


def _hash_of_integers(columns: Iterable[object]) -> str:
    # A `TensorDataset` also accepts other objects that have a size.
    tensors = (column for column in columns if isinstance(column, torch.Tensor) and is_plain(column))
    return short_hash(checksums_of(tensor for tensor in tensors if tensor.dtype in _INTEGERS))


def digests_of_tokens(dataset: Any) -> list[str]:
    """Returns a digest of each column of integers in a Hugging Face `Dataset`, or [] for any other data set.

    Such columns hold tokens and labels. They can be read far faster than samples, so that many more rows are covered.
    """
    # Many projects have a package of their own that is named `datasets`.
    if type(dataset).__module__ != "datasets.arrow_dataset":
        return []
    digests = []
    stride = len(dataset) // _MAX_ROWS + 1
    for column in dataset.with_format("arrow")[::stride].columns:
        # The pattern matches Arrow's types such as "int64" and "list<item: int32>".
        if re.fullmatch(r"((large_)?list<\w+: )?u?int\d+>?", str(column.type)):
            values = column.combine_chunks()
            flat = values.flatten() if "list" in str(column.type) else values
            digests.append(digest(flat.fill_null(0).to_numpy().astype("int64").tobytes()))
    return sorted(digests)


def describe_sample(sample: Any) -> str:
    return short_hash(list(_summaries_of(sample, "")))


def _summaries_of(value: Any, field: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, Mapping):
        for name, item in value.items():
            yield from _summaries_of(item, f"{field}/{name}")
    elif isinstance(value, tuple | list):
        for index, item in enumerate(value):
            yield from _summaries_of(item, f"{field}/{index}")
    elif isinstance(value, str) and value.startswith("/"):  # The hosts may keep their files in other folders.
        yield field, repr(value.rpartition("/")[2])
    elif isinstance(value, str | bytes):
        yield field, repr(value)
    elif isinstance(value, torch.Tensor) and is_plain(value):
        yield field, _summary_of(value.detach().cpu().to(torch.complex128).abs().numpy())
    elif isinstance(value, Real) or hasattr(value, "__array_interface__"):  # That includes PIL's images.
        array = np.asarray(value)
        yield field, _summary_of(np.abs(array.astype(complex))) if array.dtype.kind in "biufc" else str(array)


def _summary_of(magnitudes: np.ndarray) -> str:
    """Returns a fingerprint of an array: its shape and a weighted sum.

    It keeps few digits, because the last ones of a computed sample depend on the processor.
    """
    weighted = np.nan_to_num(magnitudes.ravel(), posinf=0) @ np.linspace(1, 2, magnitudes.size)
    return f"{magnitudes.shape} {weighted:.2e}"


@contextmanager
def _fixed_seeds() -> Iterator[None]:
    of_python = random.getstate()
    of_numpy = np.random.get_state()
    with torch.random.fork_rng(devices=[]):
        random.seed(0)
        np.random.seed(0)
        torch.default_generator.manual_seed(0)
        try:
            yield
        finally:
            random.setstate(of_python)
            np.random.set_state(of_numpy)


def short_hash(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:12]
