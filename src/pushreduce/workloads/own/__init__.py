"""A user's own model, data sets, loss, shards and metrics, from the Python files of `--model` and `--dataset`."""

from pushreduce.settings.spelling import PYTHON_FILE
from pushreduce.workloads import images
from pushreduce.workloads.workload_spec import WorkloadSpec

KEY_PREFIX = "own_"
"""Starts the key of each metric of a file, so that none can take the place of another entry of a record."""

SPEC = WorkloadSpec(
    name="own_files",
    datasets=(PYTHON_FILE,),
    summary=f"{PYTHON_FILE} is your own file, whose build_datasets() returns a torch data set for training and one for "
    "validation",
    builder="pushreduce.workloads.own.workload:partition_own",
    metrics=images.SPEC.metrics,
    default_model=images.SPEC.default_model,
    sample_noun="samples",
    uses=dict.fromkeys(("data_dir", "num_loader_workers", "shards"), (PYTHON_FILE,)),
)
