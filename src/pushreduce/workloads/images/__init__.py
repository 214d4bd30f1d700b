"""Image classification: digits, Fashion-MNIST, CIFAR-10, ImageNet as folders or as shards, synthetic images."""

from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.metric import Metric
from pushreduce.workloads.workload_spec import WorkloadSpec

_DATASETS = ("digits", "fashion-mnist", "cifar10", "imagefolder", "webdataset", "synthetic")

SPEC = WorkloadSpec(
    name="images",
    datasets=_DATASETS,
    summary="digits comes with scikit-learn; imagefolder is the ImageNet layout (train/CLASS/*, val/CLASS/* or val/*), "
    "webdataset its shards (train-*.tar, val-*.tar)",
    deal="pushreduce.workloads.images.workload:partition_images",
    metrics=(Metric("top1_percent", "top-1", "%"),),
    default_model="cnn",
    sample_noun="images",
    settings=ImageSettings,
    uses={
        "data_dir": ("fashion-mnist", "cifar10", "imagefolder", "webdataset"),
        "download": ("fashion-mnist", "cifar10"),
        "num_loader_workers": ("imagefolder", "webdataset"),
        "skip_corrupt": ("imagefolder", "webdataset"),
        "shards": _DATASETS,  # text has no classes
    },
)
