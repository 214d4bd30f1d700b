"""See `programs/with_transformers.py`, which covers Accelerate, too."""

import comparison

results, test_equals_ddp, test_passes_its_own_checks = comparison.tests_of(
    "with_transformers.py",
    "lora_on_a_stream",
    "ranks_end_with_one_adapter",
    "accelerate_saves_and_loads_during_training",
    "auto_resumes_with_a_stored_choice",
)
