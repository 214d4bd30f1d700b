"""The tasks on which every setting of `--algorithm auto` is validated."""
