"""Runs the same scripts under PyTorch DDP and under pushreduce. They are launched like the end-to-end tests."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "end_to_end"))
