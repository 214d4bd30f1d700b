"""See `programs/with_lightning.py`."""

import comparison

results, test_equals_ddp, test_passes_its_own_checks = comparison.tests_of(
    "with_lightning.py",
    "averages_of_weights",
    "mixed_precision_with_clipping",
    "compression_reaches_the_algorithm",
    "logging_changes_nothing_under_other_algorithms",
)
