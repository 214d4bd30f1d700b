"""Prints a digest, by which `scripts/test.sh --all` knows whether tests that have passed have to run again.

It covers the checkout's files whether they are committed or not, and the environment. It also covers the times at which
the files were last written, because tests may have seen an edit that has been undone since. The exit code is 1 if the
digest would not cover the code under test.
"""

from __future__ import annotations

import hashlib
import os
import platform
import subprocess
import sys
from collections.abc import Iterator
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
VARIABLE_PREFIXES = tuple(
    "PUSHREDUCE_ PYTHON PYTEST_ HYPOTHESIS_ PATH LD_ LANG LC_ TMPDIR OMP MKL_ MPI PRTE_ UCX_ FI_ HOROVOD_ CUDA_ NCCL_ "
    "GLOO_ TORCH HF_ TRANSFORMERS_ ACCELERATE_".split()
)
"""The environment variables that can change a result. Others, such as SSH_CONNECTION, differ in every terminal."""


def files_of_checkout() -> list[Path]:
    """Returns the files that git tracks or would add. Some of them may have been deleted."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listing = subprocess.run(command, cwd=ROOT, capture_output=True, timeout=60)
    paths = {ROOT / os.fsdecode(name) for name in listing.stdout.split(b"\0") if name}
    if Path(__file__).resolve() not in paths:
        sys.exit("No part is skipped, because git does not list this checkout's files.")
    return sorted(path for path in paths if path.is_file())


def facts_of_environment() -> Iterator[object]:
    yield sys.prefix, sys.version, platform.uname(), os.getuid()
    yield sorted(item for item in os.environ.items() if item[0].startswith(VARIABLE_PREFIXES))
    # A package's record has a hash of each of its files, so it also shows another build of the same version.
    yield sorted(package.read_text("RECORD") or package.version for package in metadata.distributions())
    # Tests skip themselves if they lack a program, such as sshd, or a data set.
    for folder in [*os.get_exec_path(), "/usr/sbin", ROOT / "data"]:
        yield sorted(os.listdir(folder)) if os.access(folder, os.R_OK) and os.path.isdir(folder) else None


def main() -> None:
    package = find_spec("pushreduce")
    if package is None or Path(package.origin).resolve().parent != ROOT / "src" / "pushreduce":
        sys.exit("No part is skipped, because Python does not import pushreduce from this checkout.")
    files = files_of_checkout()
    times = [path.stat().st_ctime_ns for path in files]
    contents = [(path, path.stat().st_mode, hashlib.sha256(path.read_bytes()).digest()) for path in files]
    print(hashlib.sha256(ascii([contents, times, *facts_of_environment()]).encode()).hexdigest())


if __name__ == "__main__":
    main()
