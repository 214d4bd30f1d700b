"""Applies the edits of `pushreduce install-horovod` to an unpacked source tree of Horovod.

    python scripts/horovod_edits.py SOURCE_DIR --torch 2.14.1 [--gpu]

It works before pushreduce has been installed.
"""

import argparse
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "src"))

from pushreduce.cluster.horovod_build.edits import apply, edits


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("source", type=Path)
    parser.add_argument("--torch", required=True, help="the environment's torch.__version__")
    parser.add_argument("--gpu", action="store_true", help="prepare a build with NCCL")
    options = parser.parse_args()
    try:
        chosen = edits(options.torch, options.gpu)
        apply(options.source, chosen)
    except (OSError, ValueError) as error:
        sys.exit(f"error: {error}")
    for edit in chosen:
        print(f"edited {edit.path}: {edit.why}")


if __name__ == "__main__":
    main()
