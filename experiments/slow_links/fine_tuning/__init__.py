"""The speed and the memory of fine-tuning, beside TRL."""
