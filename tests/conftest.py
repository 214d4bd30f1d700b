"""Keeps the tokens that tests cache out of the user's own cache."""

import os
import tempfile

_cache = tempfile.TemporaryDirectory(prefix="pushreduce-tokens-")
os.environ["HF_DATASETS_CACHE"] = _cache.name
