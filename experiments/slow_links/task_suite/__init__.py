"""The tasks on which every setting of `--algorithm streaming` is validated."""
