"""What it costs to copy checkpoints between hosts without a shared file system."""
