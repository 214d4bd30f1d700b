"""What the runs that tests make up declare: that of image classification by LASGD and SGP, in one."""

from pushreduce import algorithms, workloads
from pushreduce._compat.formats.version import FORMAT
from pushreduce.training.reporting.run_metadata import RunMetadata

DECLARED = RunMetadata(
    metrics=workloads.spec("digits").metrics,
    shows=(*algorithms.spec("lasgd").shows, *algorithms.spec("sgp").shows),
    sample_noun="images",
)
FIRST_RECORD = {"format": FORMAT, "kind": "declared", "step": 0, **DECLARED.to_json()}
