"""The memory of fine-tuning on a GPU, beside TRL's."""
