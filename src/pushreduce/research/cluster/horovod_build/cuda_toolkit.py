"""Finds the CUDA toolkit for a build with NCCL, and assembles one from NVIDIA's packages on PyPI if there is none."""

from __future__ import annotations

import os
import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from pushreduce.research.cluster.horovod_build.toolchain import PrerequisiteError, output_of

_OLDEST_ON_PYPI = 13  # The nvcc packages of earlier releases contain only the assembler.
_DEFAULT_HOME = "/usr/local/cuda"


@dataclass(frozen=True)
class CudaToolkit:
    """A directory with `bin/nvcc`, CUDA's headers and its runtime library."""

    home: Path
    version: str
    """The release, such as "13.0"."""

    @property
    def nvcc(self) -> Path:
        return self.home / "bin" / "nvcc"

    def build_variables(self, path: str) -> dict[str, str]:
        """Returns the variables that make every part of Horovod's build use this toolkit, given the current PATH."""
        # PyTorch reads CUDA_HOME.
        variables = {"HOROVOD_CUDA_HOME": str(self.home), "CUDA_HOME": str(self.home)}
        if shutil.which("nvcc", path=path) not in (None, str(self.nvcc)):
            # Horovod prefers the nvcc on PATH when it asks for the GPU architectures.
            variables["PATH"] = os.pathsep.join([str(self.nvcc.parent), path])
        return variables


def installed() -> tuple[Path, str | None]:
    """Returns where this machine's toolkit is expected, and its release. That is None if nvcc does not run there."""
    if named := os.environ.get("HOROVOD_CUDA_HOME") or os.environ.get("CUDA_HOME"):
        home = Path(named).absolute()
    elif on_path := shutil.which("nvcc"):
        home = Path(on_path).resolve().parents[1]
    else:
        home = Path(_DEFAULT_HOME)
    found = re.search(r"release (\d+\.\d+)", output_of(str(home / "bin" / "nvcc"), "--version") or "")
    return home, found[1] if found else None


def require_toolkit(torch_cuda: str, cache: Path) -> CudaToolkit:
    """Returns the installed toolkit if it suits PyTorch's CUDA version, or else one that was fetched from PyPI earlier.

    Raises:
        PrerequisiteError: There is no suitable toolkit.
    """
    home, version = installed()
    # CUDA's minor releases are compatible with each other. PyTorch applies the same rule to its own extensions.
    if version is not None and _major(version) == _major(torch_cuda):
        return CudaToolkit(home, version)
    remedy = f"install the CUDA toolkit {torch_cuda} and set CUDA_HOME"
    if _major(torch_cuda) >= _OLDEST_ON_PYPI:
        if (fetched := pypi_toolkit(torch_cuda, cache)).nvcc.exists():
            return fetched
        remedy = f"add --nvcc-from-pypi to download NVIDIA's compiler, or {remedy}"
    if version is None:
        raise PrerequisiteError(f"there is no working nvcc at {home}/bin/nvcc; {remedy}")
    raise PrerequisiteError(
        f"{home}/bin/nvcc belongs to CUDA {version}, but torch is built for CUDA {torch_cuda}; {remedy}"
    )


def pypi_toolkit(torch_cuda: str, cache: Path) -> CudaToolkit:
    """Returns the toolkit from PyPI for PyTorch's CUDA version. Its directory exists once it has been fetched."""
    if _major(torch_cuda) < _OLDEST_ON_PYPI:
        raise PrerequisiteError(
            f"PyPI has nvcc only for CUDA {_OLDEST_ON_PYPI} and newer, and torch is built for CUDA {torch_cuda}; "
            f"install the CUDA toolkit {torch_cuda} and set CUDA_HOME"
        )
    return CudaToolkit(cache / f"cuda-{torch_cuda}", torch_cuda)


def assemble(packages: Path, toolkit: CudaToolkit) -> None:
    """Moves what `pip install --target packages` has installed to `toolkit.home`, in the layout that nvcc expects."""
    major = _major(toolkit.version)
    home = packages / "nvidia" / f"cu{major}"
    (home / "lib64").symlink_to("lib")
    if not (home / "lib" / "libcudart.so").exists():
        (home / "lib" / "libcudart.so").symlink_to(f"libcudart.so.{major}")
    try:
        home.rename(toolkit.home)
    except OSError:
        if not toolkit.nvcc.exists():  # Otherwise a concurrent installation has finished first.
            raise


def _major(version: str) -> int:
    return int(version.split(".")[0])
