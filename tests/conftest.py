"""Keeps the tokens that tests cache out of the user's own cache, and the tests' trainers from reporting their use."""

import os
import tempfile

_cache = tempfile.TemporaryDirectory(prefix="pushreduce-tokens-")
os.environ["HF_DATASETS_CACHE"] = _cache.name
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
