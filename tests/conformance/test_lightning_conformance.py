"""See `programs/with_lightning.py`."""

import comparison

results, test_equals_ddp, test_passes_its_own_checks = comparison.tests_of("with_lightning.py")
