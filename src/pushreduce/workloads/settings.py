"""The settings that all workloads share: the data set, the model and the partition of the data over the ranks."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Literal

from pushreduce.settings.section import OnlyWith, Section, SettingsError
from pushreduce.settings.spelling import is_python_file


@dataclass(frozen=True)
class DataSettings(Section):
    """The data set, the model and the partition of the data over the ranks."""

    dataset: str = "digits"
    """Name of the data set. It must belong to a registered workload."""
    data_dir: str | None = None
    """Directory that contains the data set's files, or a single file for fine-tuning. The default is data/DATASET in
    the working directory. With --dataset FILE.py, it is passed to build_datasets(data_dir).
    """
    download: bool = False
    """Download fashion-mnist or cifar10 if it is not in the data directory."""
    model: str | None = None
    """Model to train. For images, choose mlp, lenet, cnn (the default), resnet18-cifar or any torchvision classifier.
    On Fashion-MNIST, the first three have 51, 62 and 260 thousand parameters. For text, choose gpt-nano (150 thousand
    parameters plus 64 per vocabulary entry), gpt-tiny (1 million plus 128 per entry, the default), gpt-10m or gpt2
    (124 million with GPT-2's vocabulary). For translation, choose transformer-tiny (the default), transformer-micro (a
    third as many weights in its layers), transformer-base or transformer-big. For fine-tuning, give the name or the
    folder of a Hugging Face causal language model. For images or your own data set, you may also give a FILE.py whose
    build_model() returns an nn.Module.
    """
    batch_size_per_rank: int | None = None
    """Number of samples in one backward pass on one rank. The default is the smaller of 32 and the smallest shard. For
    translation, it counts target tokens including padding, and the default is at most 2048.
    """
    dropout: float | None = None
    """Dropout probability in the Transformer models. The default depends on the model."""
    label_smoothing: float = 0.0
    """Fraction of the target probability that the training loss spreads evenly over all classes (Szegedy et al. 2016).
    """
    shards: Literal["iid", "reshuffled", "dirichlet", "own"] = "iid"
    """How the training samples are partitioned over the ranks. iid assigns them uniformly at random, once. reshuffled
    does so in every epoch, like torch's DistributedSampler. dirichlet is non-IID and draws each rank's class
    distribution from a Dirichlet distribution (see --dirichlet-alpha). own takes the shards from build_shards() of
    --dataset FILE.py, and is the default if the file has that function.
    """
    dirichlet_alpha: float = 0.1
    """Concentration of the class distributions with --shards dirichlet. Smaller values give more skewed shards. Each
    rank draws from Dirichlet(alpha p), where p holds the classes' shares of the data (Hsu et al. 2019). relaysgd and
    Flower draw per class instead: for about the same skew, multiply their alpha by the number of classes.
    """
    shard_proportions: tuple[float, ...] | None = None
    """Relative shard sizes, one number per rank (for example, 1 1 2 4). By default, the shards are equally large."""
    num_loader_workers: int | None = None
    """Number of processes per rank that load and augment image files. By default, the ranks of a host share the CPU
    cores that they leave free, with 1 to 16 processes per rank. With --dataset FILE.py, the default is 0.
    """
    skip_corrupt: bool = False
    """Skip and count unreadable files instead of stopping at the first one."""
    allow_unused_data: bool = False
    """Train although a part of the data would be left out, such as an archive in its folder or the chats' reasoning."""

    INTERVALS: ClassVar[dict[str, str]] = {
        "batch_size_per_rank": "[1, inf)",
        "dropout": "[0, 1)",
        "label_smoothing": "[0, 1)",
        "dirichlet_alpha": "(0, 1e6]",
        "shard_proportions": "(0, inf)",
        "num_loader_workers": "[0, inf)",
    }
    FORMER_DEFAULTS: ClassVar[dict[str, object]] = {"num_loader_workers": 0}
    ONLY_WITH = (
        OnlyWith(("dirichlet_alpha",), "shards", ("dirichlet",)),
        OnlyWith(("shard_proportions",), "shards", ("iid", "dirichlet")),
    )

    @property
    def has_like_shards(self) -> bool:
        """Whether the shards are IID and equally large."""
        return self.shards in ("iid", "reshuffled") and self.shard_proportions is None

    def check(self) -> None:
        if self.shards == "own" and not is_python_file(self.dataset):
            raise SettingsError(
                f"--shards own needs a --dataset FILE.py with build_shards(), not {self.dataset}: change one of them"
            )

    def require_data_dir(self, remedy: str) -> None:
        """Raises ValueError if the directory of the data does not exist. `remedy` says how to get the data there."""
        if not (path := Path(self.data_dir or f"data/{self.dataset}")).exists():
            raise ValueError(f"{path} does not exist: correct --data-dir, or {remedy}")
