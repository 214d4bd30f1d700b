"""What the runs that tests make up declare: that of image classification by LASGD and SGP, in one."""

from pushreduce import algorithms, workloads
from pushreduce._compat.formats.version import FORMAT
from pushreduce.training.declared import Declared

DECLARED = Declared(
    metrics=workloads.room("digits").metrics,
    shows=(*algorithms.room("lasgd").shows, *algorithms.room("sgp").shows),
    sample_noun="images",
)
FIRST_RECORD = {"format": FORMAT, "kind": "declared", "step": 0, **DECLARED.to_json()}
