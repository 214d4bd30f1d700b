"""See `programs/with_plain_loop.py`."""

import comparison

results, test_equals_ddp, test_passes_its_own_checks = comparison.tests_of("with_plain_loop.py")
