"""The metadata for synthetic runs in tests: image classification, with the quantities of both LASGD and SGP."""

from pushreduce import algorithms, workloads
from pushreduce.research.training.reporting.metrics import RunMetadata
from pushreduce.settings.format_version import FORMAT

DECLARED = RunMetadata(
    metrics=workloads.spec("digits").metrics,
    shows=(*algorithms.spec("lasgd").shows, *algorithms.spec("sgp").shows),
    sample_noun="images",
)
FIRST_RECORD = {"format": FORMAT, "kind": "declared", "step": 0, **DECLARED.to_json()}
