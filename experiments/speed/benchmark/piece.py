"""The command line that the benchmark modules share."""

from __future__ import annotations

import argparse
from pathlib import Path


def parse_arguments(description: str | None) -> argparse.Namespace:
    """Parses the counts and the variant to measure. `scripts/benchmark` passes these options."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--directory", type=Path, required=True, help="directory for the data and temporary files"
    )
    parser.add_argument("--algorithm", default="lasgd")
    parser.add_argument("--options", default="", help="the algorithm's training options (memory only)")
    parser.add_argument("--model", default="cnn")
    parser.add_argument("--layers", type=int, default=5, help="number of 20 MB layers (memory only)")
    parser.add_argument("--batch-size", type=int, default=32, help="samples per rank")
    parser.add_argument("--pairs", type=int, default=20, help="pairs of blocks, an even number")
    parser.add_argument("--steps", type=int, default=20, help="steps per block")
    parser.add_argument("--warm-up", type=int, default=20, help="untimed steps before the first block")
    return parser.parse_args()
