"""Collects a host's package versions, source files, GPUs, free disk space and time.

Run as a script, it prints these facts as one line of JSON, and then prints the time for each line that it reads.

It must not import this package, because `pushreduce check-cluster` sends its source to hosts whose installation may be
different or missing. `consistency.py` compares the facts.
"""

from __future__ import annotations

import glob
import hashlib
import json
import os
import platform
import shutil
import subprocess
import sys
import time
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

MISSING = "missing"
_DIRECTORIES = (".", "/tmp", "/dev/shm")
_GPU_SECONDS = 20.0


def versions() -> dict[str, str]:
    """Returns the versions that must be the same on all hosts, with `MISSING` for anything that is not installed."""
    found = versions_without_mpi() | {name: release(name) for name in ("horovod", "mpi4py")}
    try:
        found["MPI"] = mpi_library()
    except ImportError, RuntimeError:
        found["MPI"] = MISSING
    found["pushreduce"] = MISSING if _package("pushreduce") is None else "there"
    return found


def versions_without_mpi() -> dict[str, str]:
    """Returns the versions that must be the same on all hosts of a job on torch.distributed."""
    return {"Python": ".".join(platform.python_version_tuple()[:2])} | {
        name: release(name) for name in ("torch", "numpy")
    }


def release(package: str) -> str:
    """Returns a package's version without its build suffix (such as +cpu), or `MISSING`."""
    try:
        return _without_build(version(package))
    except PackageNotFoundError:
        return MISSING


def mpi_library() -> str:
    """Returns the first line of `MPI_Get_library_version`, without initialising MPI.

    It raises ImportError or RuntimeError if there is no MPI library.
    """
    import mpi4py

    mpi4py.rc.initialize = False
    from mpi4py import MPI

    return " ".join(MPI.Get_library_version().split("\n")[0].strip("\0, ").split(",")[0].split())


def torch_of_horovod() -> str:
    """Returns the torch version that Horovod was built for, or `MISSING`."""
    root = _package("horovod")
    if root is None or not (root / "metadata.json").exists():
        return MISSING
    return _without_build(json.loads((root / "metadata.json").read_text()).get("pytorch") or MISSING)


def code() -> dict[str, str]:
    """Returns a digest of each source file of pushreduce by path. The result is empty if it is not installed."""
    root = _package("pushreduce")
    if root is None:
        return {}
    return {
        f"pushreduce/{name}": digest((root / name).read_bytes())
        # This leaves out hidden files, which belong to editors and may be broken links.
        for name in glob.glob("**/*.py", root_dir=root, recursive=True)
    }


def digest(content: bytes) -> str:
    """Returns a hash of 16 hexadecimal digits."""
    return hashlib.sha256(content).hexdigest()[:16]


def free_bytes() -> dict[str, int]:
    """Returns the free space in each directory that a run uses, or 0 if the directory is not writable."""
    return {
        place: shutil.disk_usage(place).free if os.access(place, os.W_OK) else 0
        for place in _DIRECTORIES
        if os.path.isdir(place)
    }


def gpus() -> list[str]:
    """Returns the names of the GPUs that `nvidia-smi` lists."""
    command = ["nvidia-smi", "--query-gpu=name", "--format=csv,noheader"]
    try:
        listed = subprocess.run(command, capture_output=True, text=True, timeout=_GPU_SECONDS)
    except OSError, subprocess.TimeoutExpired:
        return []
    return listed.stdout.splitlines() if listed.returncode == 0 else []


def _package(name: str) -> Path | None:
    spec = find_spec(name)
    places = list(spec.submodule_search_locations or []) if spec else []
    return Path(places[0]) if places else None


def _without_build(number: str) -> str:
    return number.split("+")[0]


def _describe() -> dict[str, Any]:
    return {
        "machine": [platform.node(), Path("/proc/sys/kernel/random/boot_id").read_text().strip()],
        "versions": versions(),
        "code": code(),
        "free_bytes": free_bytes(),
        "gpus": gpus(),
    }


if __name__ == "__main__":
    print(json.dumps(_describe()), flush=True)
    for _ in sys.stdin:
        print(time.time(), flush=True)
