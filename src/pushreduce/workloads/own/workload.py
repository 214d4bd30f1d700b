"""The workload of a run whose model or data come from a user's file. It shares the rest with image classification."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from pushreduce.settings.spelling import is_python_file
from pushreduce.settings.user_file import explaining
from pushreduce.workloads import partition
from pushreduce.workloads.batches import Batch, Request, load_batches
from pushreduce.workloads.components.fingerprint import fingerprint_of
from pushreduce.workloads.components.loss import at_least_float32
from pushreduce.workloads.components.seeding import seeded_globally
from pushreduce.workloads.images.dataset import ImageDataset
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.images.workload import ImageClassification, open_images, partition_dataset
from pushreduce.workloads.interface import ImageSamples
from pushreduce.workloads.own import SPEC, files
from pushreduce.workloads.own.dataset import build_datasets, open_own_data
from pushreduce.workloads.own.metrics import OWN_LOSS, OwnMetrics
from pushreduce.workloads.own.shards import OwnShards, build_own_shards
from pushreduce.workloads.settings import DataSettings

_MIN_SCORED_TRAIN_SAMPLES = 2048
"""A study of optimisation may have only a token validation set, and needs the whole loss of a small problem."""


def partition_own(
    settings: DataSettings, own: ImageSettings | None, *, seed: int, size: int, worker_of_rank: Sequence[int]
) -> Callable[[int], OwnWorkload]:
    """Works like `partition_images`, if the model or the data set is a file. See `workload_of_rank`."""
    own = own or ImageSettings()
    _refuse_misplaced_functions(settings)
    file = settings.dataset
    if not is_python_file(file):
        images = open_images(settings, own, seed)
        shards, batch_size = partition_dataset(settings, images, seed=seed, size=size)
        return lambda rank: OwnWorkload(settings, own, images, shards, batch_size, seed=seed, rank=rank)
    train_set, validation_set = build_datasets(file, settings.data_dir)
    dataset = open_own_data(settings, train_set, validation_set)
    own_shards = own_metrics = None
    if settings.shards == "own":
        own_shards = build_own_shards(file, train_set, worker_of_rank, seed)
        shards = own_shards.of_ranks
        batch_size = partition.resolve_batch_size(settings.batch_size_per_rank, list(map(len, shards)))
    else:
        shards, batch_size = partition_dataset(settings, dataset, seed=seed, size=size)
    if hasattr(files.module_of(file), "build_metrics"):
        of_workers = own_shards.of_workers if own_shards else _of_workers(shards, worker_of_rank)
        own_metrics = OwnMetrics(settings, train_set, validation_set, [shard.copy() for shard in of_workers])
    return lambda rank: OwnWorkload(
        settings,
        own,
        dataset,
        shards,
        batch_size,
        seed=seed,
        rank=rank,
        own_shards=own_shards,
        own_metrics=own_metrics,
    )


def _of_workers(of_ranks: Sequence[np.ndarray], worker_of_rank: Sequence[int]) -> list[np.ndarray]:
    parts: dict[int, list[np.ndarray]] = {}
    for worker, shard in zip(worker_of_rank, of_ranks, strict=True):
        parts.setdefault(worker, []).append(shard)
    return [np.sort(np.concatenate(parts[worker])) for worker in sorted(parts)]


def _refuse_misplaced_functions(settings: DataSettings) -> None:
    """Raises ValueError if the model's file has a function that only the data set's file is asked for."""
    if settings.model is None or not is_python_file(settings.model):
        return
    module = files.module_of(settings.model)
    if hasattr(module, "build_datasets"):  # The functions then belong to that data.
        return
    for name in ("build_shards", "build_metrics"):
        is_passed_on = is_python_file(settings.dataset) and hasattr(files.module_of(settings.dataset), name)
        if hasattr(module, name) and not is_passed_on:
            raise ValueError(
                f"{name}() of {settings.model} would not be used: move it to a --dataset FILE.py, beside "
                "build_datasets()"
            )


class OwnWorkload(ImageClassification):
    """One rank's shard and model, with the files' loss if they have one. See the base class for the other arguments.

    Args:
        own_shards: The origin of `shards`, if the data set's file has built them.
        own_metrics: The metrics of the data set's file, if it has any.
    """

    def __init__(
        self,
        settings: DataSettings,
        own: ImageSettings,
        dataset: ImageDataset,
        shards: Sequence[np.ndarray],
        batch_size: int,
        *,
        seed: int,
        rank: int,
        own_shards: OwnShards | None = None,
        own_metrics: OwnMetrics | None = None,
    ) -> None:
        super().__init__(settings, own, dataset, shards, batch_size, seed=seed, rank=rank)
        self._files = list(files.by_option(settings).values())
        self._own_loss = _find_loss(self._files)
        if is_python_file(settings.dataset):
            self.sample_noun = SPEC.sample_noun
            self.min_scored_train_samples = _MIN_SCORED_TRAIN_SAMPLES
            self._num_loader_workers = settings.num_loader_workers or 0
        if self._own_loss is not None and settings.label_smoothing:
            raise ValueError("--label-smoothing has no effect on your own loss: remove one of them")
        if not self._class_names:
            self.metrics = (OWN_LOSS,)
            if self._own_loss is None:
                raise ValueError(
                    f"the targets of {self.name} are not single integers, so they are not classes: make them so, or "
                    "define loss(outputs, targets)"
                )
        self._own_metrics = own_metrics
        if own_metrics is not None:
            self.model_metrics = own_metrics.declared
            self.metrics = (*self.metrics, *self.model_metrics)
        self._own_shards = own_shards
        if own_shards is not None:
            self.shards_are_for = own_shards.worker_of_rank
            self.num_train_samples = sum(self.shard_sizes)  # The shards may overlap, or leave samples out.
            if self._class_names:
                self.class_counts = partition.count_classes(dataset.train.labels, shards)
        elif is_python_file(self.name) and _hides_build_shards(self.name):
            self.data_warnings = (
                *self.data_warnings,
                f"warning: build_shards() of {self.name} is not used, because it comes from `import *`: import it by "
                "name, or add --shards own",
            )
        elif is_python_file(self.name) and hasattr(files.module_of(self.name), "build_shards"):
            note = f"build_shards() of {self.name} is not used, because --shards is {settings.shards}"
            self.data_warnings = (*self.data_warnings, note)

    def build_on(self, device: torch.device, dtype: torch.dtype, precision: str) -> nn.Module:
        model = super().build_on(device, dtype, precision)
        if self._rank == 0:  # A mistake in a metric should not wait for the first evaluation.
            self.measure_model(model)
        return model

    def build_model(self) -> nn.Module:
        ends = Request(np.array([0, len(self._train) - 1]), None)
        (batch,) = load_batches(self._train, iter([ends]), 0, set())
        failure = (
            f"{self._model} cannot be trained on {self.name}, whose inputs have the shape {self._image_shape}"
        )
        with seeded_globally(self._seed):  # The initial weights may also come from NumPy.
            model = self._build_own_model() if is_python_file(self._model) else self._build_image_model()
            with explaining(failure, *self._files), warnings.catch_warnings():
                # torch only warns if a loss compares every output with every target.
                warnings.filterwarnings("error", "Using a target size")
                self._try_step(model, batch)
        return model

    def _build_image_model(self) -> nn.Module:
        if not self._class_names or len(self._image_shape) != 3:
            raise ValueError(
                f"the model {self._model} needs images [channels, height, width] with integer labels, which "
                f"{self.name} does not have: define build_model(), and give its file as --model"
            )
        return super().build_model()

    def _build_own_model(self) -> nn.Module:
        offered: dict[str, Any] = {"input_shape": self._image_shape}
        if self._class_names:
            offered["num_classes"] = len(self._class_names)
        model, second = (files.call(self._model, "build_model", **offered) for _ in range(2))
        if not isinstance(model, nn.Module) or not any(weight.requires_grad for weight in model.parameters()):
            raise ValueError(
                f"build_model() of {self._model} must return an nn.Module with trainable parameters"
            )
        # Simulated ranks would all train the same weights, and --seed would not affect them.
        if set(model.parameters()) & set(second.parameters()):
            raise ValueError(
                f"build_model() of {self._model} returns the same parameters each time: create all layers inside it"
            )
        return model

    def _try_step(self, model: nn.Module, batch: Batch) -> None:
        """Raises an error if the model, the loss and the data do not fit together. It initialises lazy layers."""
        batch = batch.to(torch.device("cpu"), next(model.parameters()).dtype)
        with torch.no_grad():
            outputs = model.eval()(batch.inputs)
            shape = tuple(outputs.shape) if isinstance(outputs, Tensor) else ()
            if (num_classes := len(self._class_names)) and (len(shape) != 2 or shape[1] < num_classes):
                raise ValueError(
                    f"the labels need outputs of the shape (batch, {num_classes}), not "
                    f"{shape or type(outputs).__name__}, and targets that are not classes must be floats"
                )
            loss = self.loss(model, batch)
            doubled = self.loss(model, Batch(torch.cat([batch.inputs] * 2), torch.cat([batch.targets] * 2)))
            if not isinstance(loss, Tensor) or loss.dim() > 0 or abs(doubled / loss - 2) < 1e-3:
                raise ValueError("the loss must be the mean over the batch, as a tensor with a single number")
        buffers = [(buffer, buffer.clone()) for buffer in model.buffers()]
        self.loss(model.train(), batch).backward()
        model.zero_grad()
        for buffer, before in buffers:
            buffer.copy_(before)

    def describe_data(self) -> dict[str, int | str]:
        described = super().describe_data()
        if self._own_shards is not None:
            # The subject names the number of workers, so that a run can resume with another one.
            shards = self._own_shards.of_workers
            described[f"checksum of the {len(shards)} shards from build_shards()"] = fingerprint_of(shards)
        return {subject.replace("images", self.sample_noun): value for subject, value in described.items()}

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        if self._own_loss is None:
            return super().loss(model, batch)
        return self._own_loss_of(model(batch.inputs), batch.targets)

    def _own_loss_of(self, outputs: Any, targets: Tensor) -> Tensor:
        """Calls the user's loss, with floating-point tensors in one type of at least 32 bits."""
        assert self._own_loss is not None
        dtype = torch.float32
        if isinstance(outputs, Tensor):
            outputs = at_least_float32(outputs)
            dtype = outputs.dtype
        if isinstance(self._own_loss, nn.Module):  # It may hold weights for the classes.
            self._own_loss.to(targets.device, dtype)
        return self._own_loss(outputs, targets.to(dtype) if targets.is_floating_point() else targets)

    def _loss_sum(self, outputs: Tensor, targets: Tensor) -> float:
        if self._own_loss is None:
            return super()._loss_sum(outputs, targets)
        return self._own_loss_of(outputs, targets).item() * len(targets)

    @torch.no_grad()
    def score(self, model: nn.Module, batch: Batch) -> dict[str, float]:
        if self._class_names:
            return super().score(model, batch)
        return {
            "loss_sum": self._loss_sum(model(batch.inputs), batch.targets),
            "num_samples": batch.num_samples,
        }

    def measure(self, sums: Mapping[str, float]) -> dict[str, float]:
        if self._class_names or not sums:
            return super().measure(sums)
        return dict.fromkeys(("validation_loss", OWN_LOSS.name), sums["loss_sum"] / sums["num_samples"])

    def measure_model(self, model: nn.Module) -> dict[str, float]:
        return {} if self._own_metrics is None else self._own_metrics.measure(model)

    def samples(self, model: nn.Module, batch: Batch, num_samples: int) -> ImageSamples | None:
        are_images = len(self._image_shape) == 3 and self._image_shape[0] in (1, 3)
        return super().samples(model, batch, num_samples) if are_images and self._class_names else None


def _hides_build_shards(file: str) -> bool:
    """Returns whether the file has `build_shards`, although the command line could not see that in its text."""
    return hasattr(files.module_of(file), "build_shards") and not files.defines(file, "build_shards")


def _find_loss(words: Sequence[str]) -> Callable[[Any, Tensor], Tensor] | None:
    """Returns the `loss` that one of the files defines, or None."""
    modules = {files.module_of(word) for word in words}
    loss, *others = [module.loss for module in modules if hasattr(module, "loss")] or [None]
    if others:
        raise ValueError(f"{' and '.join(words)} both define a loss: remove one")
    if isinstance(loss, nn.Module) and list(loss.parameters()):
        raise ValueError("the parameters of your loss would not be trained: move them into the model")
    return loss
