"""The same scripts under PyTorch DDP and under pushreduce. They are launched as the end-to-end tests are."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "end_to_end"))
