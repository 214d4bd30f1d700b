"""Describes a job in a few words and digests, which the hosts compare before they train.

The description maps names to short texts, such as "learning_rate" to "0.001". If two hosts differ in one, the error
shows its name and both texts. It includes the entries of the model's configuration, and its layers' classes and plain
attributes, such as a dropout rate.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from functools import partial
from multiprocessing.context import BaseContext
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from torch import Generator, nn
from torch.utils.data import DataLoader, IterableDataset

from pushreduce.algorithms.base.differing import is_plain
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.algorithms.worker.membership.description import (
    describe_samples,
    describe_split,
    digests_of_tokens,
    short_hash,
)
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.comparison import Facts
from pushreduce.communication.runtime.host_facts import digest, release
from pushreduce.communication.runtime.job import job_facts, own_code
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.run.trainers.model_settings import settings_of

if TYPE_CHECKING:
    from transformers.trainer import Trainer

_ARGUMENTS = (
    "per_device_train_batch_size gradient_accumulation_steps per_device_eval_batch_size num_train_epochs max_steps "
    "learning_rate lr_scheduler_type warmup_steps weight_decay adam_beta1 adam_beta2 adam_epsilon max_grad_norm "
    "label_smoothing_factor seed data_seed dataloader_drop_last fp16 max_length beta loss_type logging_strategy "
    "logging_steps eval_strategy eval_steps save_strategy save_steps load_best_model_at_end "
    "optim_args lr_scheduler_kwargs neftune_noise_alpha train_sampling_strategy packing"
).split()
"""The names of the training arguments that are compared."""
_ADAPTER_OPTIONS = ("lora_alpha", "lora_dropout", "use_rslora")
"""The names of the options of PEFT's adapters that are compared."""
_VALUES_PER_WEIGHT = 64
"""The number of a weight matrix's elements that enter the model's digest."""
_MAX_SETTINGS = 2000
"""The largest number of a model's settings that are compared. All facts must fit into a host's status message."""

_first_settings: WeakKeyDictionary[nn.Module, dict[str, str]] = WeakKeyDictionary()
"""The settings of each model, as the first call of `of_model` has found them."""


def of_model(model: nn.Module) -> dict[str, str]:
    """Returns the facts of any model: its settings, its layers' code, and the dtypes of its floating-point parameters.

    Compare two results with `compare` rather than `==`. Which settings exist depends on a host's libraries, so
    `compare` ignores a setting that only one host has.

    The settings are those at the first call for this model, because training may leave counters in its attributes.
    """
    if model not in _first_settings:
        _first_settings[model] = dict(itertools.islice(settings_of(model).items(), _MAX_SETTINGS))
    settings = {job_facts.MODEL_SETTING + name: text for name, text in _first_settings[model].items()}
    dtypes = {
        str(parameter.dtype).removeprefix("torch.")
        for parameter in model.parameters()
        if parameter.is_floating_point()
    }
    code = own_code.facts_of_classes({type(layer) for layer in model.modules()})
    return settings | code | {job_facts.PRECISION: " and ".join(sorted(dtypes))}


def compare(own: Facts, ranks: Communicator, call: str) -> None:
    """Raises UsageError on all ranks if the facts of two differ. It is collective.

    A model's setting or a module of the script is ignored if only one of the two ranks has it.

    Args:
        own: This rank's facts.
        call: The name of the script's call, such as "train()". An error quotes it if some rank makes another call.
    """
    allowance = {job_facts.ALLOW: str(job_facts.are_differences_allowed())}
    by_rank = coordinator_of(ranks).all_gather_object(call, {**own, **allowance})
    if error_message := job_facts.difference(by_rank, _hosts_of(ranks)):
        raise UsageError(error_message)


def compare_code_and_model(model: object, ranks: Communicator) -> None:
    """Compares the ranks' code and the model that they give to a `DistributedOptimizer`. It is collective.

    It raises UsageError on all ranks if two differ in the digest of the script, or in the facts from `of_model`.

    If `model` is no module, only the code is compared. The optimizer refuses such an argument itself.
    """
    model_facts = of_model(model) if isinstance(model, nn.Module) else {}
    compare(own_code.facts() | model_facts, ranks, "DistributedOptimizer()")


def _hosts_of(ranks: Communicator) -> Sequence[str]:
    """Returns the name of each rank's host, or the ranks' numbers if those names are unknown."""
    # Only `pushreduce run` knows the hosts' names. Its `rendezvous.hosts` has one for each rank of the job.
    rendezvous = client().rendezvous if has_agent() else None
    if rendezvous is not None and len(rendezvous.hosts) == ranks.size:  # `ranks` has the whole job.
        return rendezvous.hosts
    return [f"rank {rank}" for rank in range(ranks.size)]


def of_trainer(trainer: Trainer) -> dict[str, str]:
    """Returns the facts of a trainer's arguments, weights and data.

    The names of state files contain a digest of this result. If it changes, the states of released versions are no
    longer found.
    """
    values = _arguments_in(trainer.args)
    adapters = getattr(trainer.model, "peft_config", {}).values()
    # Older releases of Transformers have no such argument.
    context = getattr(trainer.args, "dataloader_multiprocessing_context", None)
    read = partial(describe_in_worker, context) if trainer.args.dataloader_num_workers else describe_samples
    # Some arguments are members of enums, whose facts are their values.
    return {
        **_version_of_trl(trainer),
        **{name: str(getattr(value, "value", value)) for name, value in values.items()},
        # Whether Transformers' default optimizer is the fused one depends on the version of torch.
        "optim": str(getattr(trainer.args.optim, "value", trainer.args.optim)).removesuffix("_fused"),
        **{name: str([getattr(adapter, name, None) for adapter in adapters]) for name in _ADAPTER_OPTIONS},
        job_facts.MODEL: describe_model(trainer.model),
        job_facts.TRAINING_SET: describe_data(trainer.train_dataset, read),
        job_facts.EVALUATION_SET: describe_data(trainer.eval_dataset, read),
    }


def of_loop(model: nn.Module, loader: Iterable[Any], num_epochs: int) -> dict[str, str]:
    """Returns the facts of a plain loop's weights and data. As for `of_trainer`, names of files depend on them."""
    context = getattr(loader, "multiprocessing_context", None)
    read = partial(describe_in_worker, context) if getattr(loader, "num_workers", 0) else describe_samples
    # A loader of another library may not support indexing, so it counts as a stream.
    dataset = getattr(loader, "dataset", loader if isinstance(loader, list | tuple) else iter(()))
    return {
        "the number of epochs": str(num_epochs),
        "the batch size": str(getattr(loader, "batch_size", None)),
        job_facts.MODEL: describe_model(model),
        job_facts.TRAINING_SET: describe_data(dataset, read),
    }


def _version_of_trl(trainer: Trainer) -> dict[str, str]:
    """Returns TRL's major version as a fact, or no fact if the trainer is not from TRL.

    The major versions prepare the same data differently. Without this fact, the error would blame the data.
    """
    if not any(base.__module__.startswith("trl.") for base in type(trainer).__mro__):
        return {}
    return {job_facts.TRL: release("trl").partition(".")[0] + ".x"}


def _arguments_in(args: Any) -> dict[str, Any]:
    """Returns the compared training arguments as Transformers 5 spells them, so that version 4 gives the same."""
    values = {name: getattr(args, name, None) for name in _ARGUMENTS}
    values["warmup_steps"] = args.warmup_steps or getattr(args, "warmup_ratio", 0) or 0
    values["lr_scheduler_kwargs"] = args.lr_scheduler_kwargs or None
    if values["train_sampling_strategy"] is None:
        values["train_sampling_strategy"] = "group_by_length" if args.group_by_length else "random"
    return values


def describe_model(model: nn.Module) -> str:
    """Returns a model's number of weights, its dtype, and a digest of its parameters.

    The digest covers some of the weights' values only in a pretrained model. In any other model the values may
    differ without harm, because all hosts start from the first host's weights.
    """
    parameters = list(model.parameters())
    chunks = [
        repr(
            [(list(parameter.shape), parameter.dtype, parameter.requires_grad) for parameter in parameters]
        ).encode()
    ]
    if getattr(model, "name_or_path", ""):  # Transformers sets this when it loads a pretrained model.
        # `is_plain` excludes tensors whose values are no ordinary array, such as quantised or meta tensors.
        matrices = [
            parameter
            for parameter in parameters
            if parameter.dim() > 1 and parameter.is_floating_point() and is_plain(parameter)
        ]
        frozen = [matrix for matrix in matrices if not matrix.requires_grad]
        candidates = frozen or matrices  # Beside frozen matrices, the trainable ones may be new adapters.
        # Only the first half counts. The last layers may be new, and their random values depend on the device.
        for matrix in candidates[: len(candidates) // 2]:
            sample = matrix.detach().flatten()[:_VALUES_PER_WEIGHT]
            chunks.append(sample.float().cpu().numpy().tobytes())
    num_weights = sum(parameter.numel() for parameter in parameters)
    dtype = str(parameters[0].dtype).removeprefix("torch.")
    return f"{num_weights:,} weights in {dtype} (digest {digest(b''.join(chunks))[:8]})"


def describe_data(dataset: Any, read: Callable[[Any], dict[str, str]]) -> str:
    """Returns the length and a digest of a data set, or of each one in a dictionary.

    A stream, which is a data set that is iterable or has no length, is not read.

    Args:
        read: Returns a checksum of a few samples. It is `describe_samples` or `describe_in_worker`.
    """
    if isinstance(dataset, Mapping):
        return ", ".join(describe_data(split, read) for split in dataset.values())
    if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
        return "missing" if dataset is None else "a stream"
    samples = read(dataset) if len(dataset) else {}
    digest_of_indices = describe_split(dataset)  # It is "" unless the data set is a `Subset`.
    content = [digest_of_indices, samples, digests_of_tokens(dataset)]
    return f"{len(dataset):,} samples (digest {short_hash(content)})"


def describe_in_worker(context: BaseContext | str | None, dataset: Any) -> dict[str, str]:
    """Returns the result of `describe_samples`, computed in a worker process.

    Reading a sample may open a file. If this process did so, the workers of the script's loader would inherit it.

    Args:
        context: The `multiprocessing_context` of the script's loader. A script that chooses "fork" may have no guard
            for `__main__`, or a data set that cannot be pickled.
    """
    # The loader's only item is the whole data set, which its worker passes to `collate_fn`.
    only_item: Any = [dataset]
    # Without a generator, the loader would draw its seed from the script's global one.
    (description,) = DataLoader(
        only_item,
        batch_size=None,
        num_workers=1,
        collate_fn=describe_samples,
        multiprocessing_context=context,
        generator=Generator(),
    )
    return dict(description)
