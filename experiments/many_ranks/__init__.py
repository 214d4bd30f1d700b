"""The default job and the recipes on up to 128 ranks."""
