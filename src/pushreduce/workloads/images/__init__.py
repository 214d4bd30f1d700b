"""Image classification on digits, Fashion-MNIST, CIFAR-10, ImageNet (directories or shards) and synthetic images."""

from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.settings import DataSettings
from pushreduce.workloads.workload_spec import Metric, WorkloadSpec

_DATASETS = ("digits", "fashion-mnist", "cifar10", "imagefolder", "webdataset", "synthetic")


def _check_paths(data: DataSettings, _own: ImageSettings) -> None:
    if data.dataset in ("imagefolder", "webdataset"):
        data.require_data_dir("put the images there")
    elif data.data_dir is not None and not data.download:
        data.require_data_dir("add --download")


SPEC = WorkloadSpec(
    name="images",
    datasets=_DATASETS,
    summary="digits comes with scikit-learn, imagefolder reads the ImageNet layout (train/CLASS/* and val/CLASS/* or "
    "val/*), and webdataset reads tar shards (train-*.tar and val-*.tar)",
    builder="pushreduce.workloads.images.workload:partition_images",
    metrics=(Metric("top1_percent", "top-1", "%"),),
    default_model="cnn",
    sample_noun="images",
    settings=ImageSettings,
    uses={
        "data_dir": ("fashion-mnist", "cifar10", "imagefolder", "webdataset"),
        "download": ("fashion-mnist", "cifar10"),
        "num_loader_workers": ("imagefolder", "webdataset"),
        "skip_corrupt": ("imagefolder", "webdataset"),
        "shards": _DATASETS,  # A partition by class needs labels, which text does not have.
    },
    check_paths=_check_paths,
)
