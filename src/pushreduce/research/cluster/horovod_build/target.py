"""Decides which Horovod wheel the running environment needs. Nothing here changes the environment."""

from __future__ import annotations

import hashlib
import importlib.metadata
import importlib.util
import os
import re
import sys
import sysconfig
import warnings
from dataclasses import dataclass
from pathlib import Path

from pushreduce.research.cluster.horovod_build import edits
from pushreduce.research.cluster.horovod_build.cuda_toolkit import CudaToolkit
from pushreduce.research.cluster.horovod_build.edits import HOROVOD_VERSION
from pushreduce.research.cluster.horovod_build.toolchain import PrerequisiteError

# A test checks that the bounds below agree with pyproject.toml.
OLDEST_TORCH = (2, 15)
FIRST_UNSUPPORTED_TORCH = (2, 17)
SHARED_REQUIREMENTS = ("mpi4py>=4.1,<5", "numpy>=2.5.2,<3", "psutil>=6.0,<8", "pyyaml>=6.0.4,<7")
"""The dependencies of pushreduce that Horovod or the self-test imports."""
HOROVOD_REQUIREMENTS = ("cffi>=1.4", "cloudpickle", "packaging")
"""The other packages that Horovod needs to build and run."""


@dataclass(frozen=True)
class InstalledTorch:
    """The PyTorch of the running environment."""

    version: str
    cuda: str
    """The CUDA version that it was built for. It is empty for a CPU build."""


@dataclass(frozen=True)
class Target:
    """Everything that a Horovod wheel depends on, apart from the running Python."""

    torch_version: str
    mpi: str
    """The name and version, such as "mpich 5.0.2"."""
    mpi_library: str
    cuda: CudaToolkit | None = None
    """The toolkit that compiles a build with NCCL, or None for a build without it."""

    @property
    def rpath(self) -> str:
        """The directory in which Horovod looks for the MPI library."""
        return find_rpath(os.path.dirname(self.mpi_library), sys.prefix, sysconfig.get_path("platlib"))

    @property
    def key(self) -> str:
        """The cache key, with one line per dependency. The wheel stores it as `horovod.built_for.KEY`."""
        lines = [
            f"horovod {HOROVOD_VERSION}",
            f"torch {self.torch_version}",
            f"mpi {self.mpi} rpath {self.rpath}",
            f"python {sys.implementation.cache_tag} {sysconfig.get_platform()}",
            f"operations {'nccl' if self.cuda else 'cpu'}",
            f"edits {edits.fingerprint(edits.edits(self.torch_version, self.cuda is not None))}",
        ]
        if self.cuda is not None:
            architectures = os.environ.get("HOROVOD_BUILD_CUDA_CC_LIST", "all")  # Horovod's build reads it.
            lines.append(f"nvcc {self.cuda.version} architectures {architectures}")
        return "\n".join(lines)

    def wheel_directory(self, cache: Path) -> Path:
        """Returns the directory of the cache that holds this wheel once it has been built."""
        return cache / f"horovod-{HOROVOD_VERSION}-{hashlib.sha256(self.key.encode()).hexdigest()[:12]}"


def require_environment() -> None:
    """Raises PrerequisiteError unless pip can install into the running environment."""
    if sys.prefix == sys.base_prefix and not Path(sys.prefix, "conda-meta").is_dir():
        raise PrerequisiteError(
            f"no environment is active (python is {sys.executable}); activate the one that has your torch "
            "(source ENV/bin/activate, conda activate ENV), "
            "or create one that uses the system's torch (python3 -m venv --system-site-packages ENV)"
        )
    if importlib.util.find_spec("pip") is None:
        raise PrerequisiteError(f"the environment {sys.prefix} has no pip; run: python -m ensurepip")
    site_packages = sysconfig.get_path("platlib")
    if not os.access(site_packages, os.W_OK):
        raise PrerequisiteError(
            f"cannot write to {site_packages}; create and activate an environment of your own "
            "(python -m venv --system-site-packages ENV)"
        )


def require_torch() -> InstalledTorch:
    """Returns the environment's PyTorch, and raises PrerequisiteError if it is missing or unsupported."""
    if importlib.util.find_spec("torch") is None:
        raise PrerequisiteError(
            f"the environment {sys.prefix} has no torch; install the version that you train with and try again"
        )
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch warns about a missing NumPy, which is installed later.
            import torch
    except (ImportError, OSError) as error:
        reason = " ".join(str(error).split())
        raise PrerequisiteError(f"torch cannot be imported ({reason}); reinstall it") from error
    if problem := problem_with_torch(torch.__version__):
        raise PrerequisiteError(problem)
    return InstalledTorch(str(torch.__version__), torch.version.cuda or "")


def problem_with_torch(version: str) -> str:
    """Returns why this PyTorch version is not supported, or an empty string if it is."""
    found = re.match(r"(\d+)\.(\d+)", version)
    if found is None:
        return f"torch reports the version {version!r}, which is not a version number; reinstall it"
    numbers = (int(found[1]), int(found[2]))
    needed = "needed: {}.{} or newer, below {}.{}".format(*OLDEST_TORCH, *FIRST_UNSUPPORTED_TORCH)
    if numbers < OLDEST_TORCH:
        return f"torch {version} is too old ({needed}); upgrade it, or use an environment with a newer one"
    if numbers >= FIRST_UNSUPPORTED_TORCH:
        return f"torch {version} is too new ({needed}) and untested; use an environment with an older one"
    return ""


def find_rpath(library_dir: str, prefix: str, site_packages: str) -> str:
    """Returns the run-time search path for the MPI library.

    A library inside the environment is located relative to Horovod, so that other environments can use the wheel.
    """
    if not library_dir.startswith(os.path.realpath(prefix) + os.sep):
        return library_dir
    horovod = os.path.join(os.path.realpath(site_packages), "horovod", "torch")
    return "$ORIGIN/" + os.path.relpath(library_dir, horovod)


def find_horovod(key: str) -> tuple[str, str]:
    """Compares the installed Horovod with a cache key.

    Returns:
        "none", "same" or "other", and for "other" a sentence that describes the difference.
    """
    try:
        horovod = importlib.metadata.distribution("horovod")
    except importlib.metadata.PackageNotFoundError:
        return "none", ""
    path = Path(str(horovod.locate_file("horovod/built_for.py")))
    text = path.read_text() if path.exists() else ""
    installed = re.search(r'^KEY = """(.*?)"""', text, re.MULTILINE | re.DOTALL)
    if installed is None:
        return "other", f"the installed Horovod {horovod.version} was not built by pushreduce"
    if installed[1] == key:
        return "same", ""
    differences = ", ".join(line for line in installed[1].splitlines() if line not in key.splitlines())
    return "other", f"the installed Horovod {horovod.version} was built for something else ({differences})"
