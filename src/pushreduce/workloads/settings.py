"""The settings that all workloads share: what is trained on what, and how the data is divided over the ranks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from pushreduce.settings.section import OnlyWith, Section


@dataclass(frozen=True)
class DataSettings(Section):
    """What is trained on what, and how the data is divided over the ranks."""

    dataset: str = "digits"
    """One of the data sets of a workload in the catalogue (`workloads/__init__.py`)."""
    data_dir: str | None = None
    """Where the data set's files are; default: data/DATASET below the working directory."""
    download: bool = False
    """Fetch fashion-mnist or cifar10 from the internet if it is not in data_dir."""
    model: str | None = None
    """Images: mlp (51 thousand parameters), lenet (62 thousand), cnn (260 thousand; the default), resnet18-cifar, or
    the name of any torchvision classifier. Text: gpt-nano (150 thousand and 64 a token of the vocabulary), gpt-tiny (1
    million and 128; the default), gpt-10m, or gpt2 (124 million with GPT-2's vocabulary). Translation: transformer-tiny
    (the default), transformer-micro (a third of its layers' weights), transformer-base, or transformer-big."""
    batch_size_per_rank: int | None = None
    """Samples of one backward pass on one rank; default: the smaller of 32 and the smallest shard. Translation: target
    tokens, padding included; default: up to 2048."""
    dropout: float | None = None
    """Share of the values inside a Transformer that training leaves out; default: the model's own."""
    label_smoothing: float = 0.0
    """Share of the probability that the training's loss gives to all classes alike (Szegedy et al. 2016)."""
    shards: Literal["iid", "dirichlet"] = "iid"
    """How samples are dealt to ranks: at random, or with class shares from Dirichlet(dirichlet_alpha)."""
    dirichlet_alpha: float = 0.1
    """Concentration of the class shares with --shards dirichlet; small is more skewed."""
    shard_proportions: tuple[float, ...] | None = None
    """Relative shard sizes, one number a rank (1 1 2 4); default: equal."""
    num_loader_workers: int | None = None
    """Processes a rank that read and augment samples from files; default: the cores of the host that its ranks leave,
    1 to 16."""
    skip_corrupt: bool = False
    """Skip unreadable files and count them, instead of stopping at the first."""

    INTERVALS: ClassVar = {
        "batch_size_per_rank": "[1, inf)",
        "dropout": "[0, 1)",
        "label_smoothing": "[0, 1)",
        "dirichlet_alpha": "(0, 1e6]",
        "shard_proportions": "(0, inf)",
        "num_loader_workers": "[0, inf)",
    }
    FORMER_DEFAULTS: ClassVar = {"num_loader_workers": 0}
    ONLY_WITH = (OnlyWith(("dirichlet_alpha",), "shards", ("dirichlet",)),)
