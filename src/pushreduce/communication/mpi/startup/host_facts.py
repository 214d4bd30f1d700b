"""What a host has: versions, this program's files, graphics processors, room on its disks, and the time.

    python host_facts.py      says all that in a line of JSON, then the time for every line that it reads

Imports nothing of this package: `scripts/check_cluster` sends the text of this file to hosts whose checkout may be
another one, or missing. Judges nothing (`consistency.py` does).
"""

from __future__ import annotations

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
_PACKAGES = ("torch", "horovod", "mpi4py", "numpy")
_PLACES = (".", "/tmp", "/dev/shm")
_GPU_SECONDS = 20.0


def versions() -> dict[str, str]:
    """Of what has to be the same on all hosts; `MISSING` where it is."""
    found = {"Python": ".".join(platform.python_version_tuple()[:2])}
    found |= {name: release(name) for name in _PACKAGES}
    try:
        found["MPI"] = mpi_library()
    except (ImportError, RuntimeError):
        found["MPI"] = MISSING
    found["pushreduce"] = MISSING if _package("pushreduce") is None else "there"
    return found


def release(package: str) -> str:
    """The version of an installed package, without what says that it is built for GPUs; or `MISSING`."""
    try:
        return _without_build(version(package))
    except PackageNotFoundError:
        return MISSING


def mpi_library() -> str:
    """First line of what `MPI_Get_library_version` says, without starting it.

    ImportError, RuntimeError: there is none.
    """
    import mpi4py

    mpi4py.rc.initialize = False
    from mpi4py import MPI

    return " ".join(MPI.Get_library_version().split("\n")[0].strip("\0, ").split(",")[0].split())


def torch_of_horovod() -> str:
    """The release of torch that Horovod was built for, or `MISSING`."""
    root = _package("horovod")
    if root is None or not (root / "metadata.json").exists():
        return MISSING
    return _without_build(json.loads((root / "metadata.json").read_text()).get("pytorch") or MISSING)


def code() -> dict[str, str]:
    """A digest of every file of this program, by its path; empty where it is not installed."""
    root = _package("pushreduce")
    if root is None:
        return {}
    return {
        f"pushreduce/{path.relative_to(root)}": digest(path.read_bytes())
        for path in root.rglob("[!.]*.py")  # hidden ones are editors', and may lead nowhere
    }


def digest(content: bytes) -> str:
    """Equal for equal bytes, in 16 letters."""
    return hashlib.sha256(content).hexdigest()[:16]


def free_bytes() -> dict[str, int]:
    """Room by place; 0 where nothing can be written."""
    return {
        place: shutil.disk_usage(place).free if os.access(place, os.W_OK) else 0
        for place in _PLACES
        if os.path.isdir(place)
    }


def gpus() -> list[str]:
    """Names of the graphics processors that NVIDIA's driver lists."""
    command = ["nvidia-smi", "--query-gpu=name", "--format=csv,noheader"]
    try:
        listed = subprocess.run(command, capture_output=True, text=True, timeout=_GPU_SECONDS)
    except (OSError, subprocess.TimeoutExpired):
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
