"""See `programs/with_transformers.py`, which covers Accelerate, too."""

import comparison

results, test_equals_ddp, test_passes_its_own_checks = comparison.tests_of("with_transformers.py")
