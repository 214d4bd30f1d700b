"""Downloads Horovod's source, edits it, compiles it and stores the wheel in the cache."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from pushreduce.research.cluster.horovod_build import cuda_toolkit, edits
from pushreduce.research.cluster.horovod_build.cuda_toolkit import CudaToolkit
from pushreduce.research.cluster.horovod_build.edits import HOROVOD_VERSION
from pushreduce.research.cluster.horovod_build.target import Target

PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")
PYTHON_BUILD_TOOLS = ("setuptools==79.0.1", "wheel==0.48.0")
"""The versions that run Horovod's setup.py if the environment lacks these tools, or has setuptools 80 or later.

They are installed outside the environment and only for the build, so they need not match requirements.txt.
"""
_CMAKE = "cmake==3.31.6"
_SOURCE_SHA256 = "92a43f5a94c43907a56805bad15f19700c62ffc83b7ca483f9e104e229f67ef0"
_BYTES_PER_COMPILER = 2 << 30
_PROGRESS_SECONDS = 10
_MAX_ERROR_LINES = 5
# The first pattern that matches is the closest to the cause. Later ones also match the consequences of earlier ones.
_ERROR_PATTERNS = (
    r"^.*\S: (?:fatal |internal compiler )?error: .*|^.*: (?:undefined reference to|cannot find -l).*",
    r"^ *CMake Error.*(?:\n.+){0,3}",
    r"^ *(?:\w*Error|ERROR|error): .*",
)


class BuildError(RuntimeError):
    """A step of the build or of the installation failed."""


def is_cached(directory: Path) -> bool:
    """Returns whether the directory holds a complete wheel."""
    return (directory / "key.txt").is_file()


def pip(*arguments: str, variables: Mapping[str, str] | None = None) -> None:
    """Runs pip quietly in the running environment. Its own error messages go to the terminal."""
    exit_code = subprocess.run([*PIP, "--quiet", *arguments], env=variables).returncode
    if exit_code:
        raise BuildError(f"`pip {shlex.join(arguments)}` exited with code {exit_code}; see its message above")


def fetch_cuda_toolkit(toolkit: CudaToolkit) -> None:
    """Downloads `cuda_toolkit.pypi_toolkit` into the cache, unless it is there. The environment stays as it is."""
    if toolkit.nvcc.exists():
        return
    # NVIDIA's meta-package pins matching versions of nvcc, nvvm, crt, cccl and the runtime.
    requirement = f"cuda-toolkit[nvcc,cccl,cudart]=={toolkit.version}.*"
    print(f"  downloading {requirement} into {toolkit.home}", flush=True)
    with tempfile.TemporaryDirectory(prefix="download-", dir=toolkit.home.parent) as packages:
        pip("install", "--target", packages, requirement)
        cuda_toolkit.assemble(Path(packages), toolkit)


def build(target: Target, cache: Path, jobs: int | None = None) -> None:
    """Builds the wheel for the target and moves it to `target.wheel_directory(cache)`.

    Args:
        jobs: The number of compilers that run at once. If it is None, the cores and the memory decide.
    """
    log = cache / "build-horovod.log"
    with tempfile.TemporaryDirectory(prefix="build-", dir=cache) as name:
        work = Path(name)
        variables = {**os.environ, **_fetch_tools(work / "tools")}
        source = _fetch_source(work, variables)
        edits.apply(source, edits.edits(target.torch_version, target.cuda is not None))
        (source / "horovod" / "built_for.py").write_text(
            f'"""The target that pushreduce built this Horovod for."""\n\nKEY = """{target.key}"""\n'
        )
        memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        jobs = jobs or max(1, min(len(os.sched_getaffinity(0)), memory // _BYTES_PER_COMPILER))
        variables.pop("HOROVOD_GPU_OPERATIONS", None)
        variables |= {
            "CMAKE_POLICY_VERSION_MINIMUM": "3.5",  # CMake 4 refuses the bundled libraries otherwise.
            "MAKEFLAGS": f"-j{jobs}",
            "HOROVOD_RPATH": target.rpath,
            "HOROVOD_WITH_MPI": "1",
            "HOROVOD_WITH_PYTORCH": "1",
            "HOROVOD_WITHOUT_GLOO": "1",  # Gloo's headers would need a further edit for gcc 15.
            "HOROVOD_WITHOUT_TENSORFLOW": "1",
            "HOROVOD_WITHOUT_MXNET": "1",
        }
        if target.cuda is not None:
            variables |= target.cuda.build_variables(variables["PATH"]) | _nccl_variables(work, target.rpath)
        print(f"  compiling with {jobs} parallel jobs; the log is {log}", flush=True)
        output = work / "wheel"
        options = ["-v", "--no-deps", "--no-build-isolation", "-w", str(output)]
        compile_with_progress([*PIP, "wheel", *options, str(source)], variables, log)
        _require_same_mpi(log.read_text(errors="replace"), target.mpi_library)
        (output / "key.txt").write_text(target.key + "\n")
        directory = target.wheel_directory(cache)
        try:
            output.rename(directory)
        except OSError:
            if not is_cached(directory):  # Otherwise a concurrent build has finished first.
                raise


def compile_with_progress(command: Sequence[str], variables: Mapping[str, str], log: Path) -> None:
    """Runs a build command with its output in `log`, and prints its progress every ten seconds.

    Raises:
        BuildError: The command failed. The message ends with the compiler's own error lines.
    """
    started = time.monotonic()
    with log.open("wb") as stream:
        process = subprocess.Popen(
            command,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=stream,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        while process.returncode is None:
            try:
                process.wait(_PROGRESS_SECONDS)
            except subprocess.TimeoutExpired:
                if percentages := re.findall(r"\[ *(\d+)%\]", log.read_text(errors="replace")):
                    print(f"  {percentages[-1]} % compiled, {time.monotonic() - started:.0f} s", flush=True)
    finally:
        if process.poll() is None:  # After an interrupt, make and the compilers must stop as well as pip.
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    if process.returncode:
        lines = error_lines(log.read_text(errors="replace"))
        raise BuildError("\n  ".join([f"Horovod's build failed; the full log is {log}", *lines]))


def error_lines(log: str) -> list[str]:
    """Returns the first error lines of the compiler, or else of CMake or Python, or else the end of the log."""
    for pattern in _ERROR_PATTERNS:
        if found := re.findall(pattern, log, re.MULTILINE):
            lines = [line.strip() for line in "\n".join(found).splitlines() if line.strip()]
            # Every source file that includes a faulty header repeats its error.
            return list(dict.fromkeys(lines))[:_MAX_ERROR_LINES]
    return log.strip().splitlines()[-_MAX_ERROR_LINES:]


def _fetch_tools(directory: Path) -> dict[str, str]:
    """Installs missing build tools outside the environment, and returns the variables that expose them."""
    tools = [] if shutil.which("cmake") else [_CMAKE]
    has_tools = all(importlib.util.find_spec(name) for name in ("setuptools", "wheel"))
    if not has_tools or int(importlib.metadata.version("setuptools").split(".")[0]) >= 80:
        tools += PYTHON_BUILD_TOOLS
    if not tools:
        return {}
    print(f"  downloading {' '.join(tools)}", flush=True)
    pip("install", "--target", str(directory), *tools)
    return {
        name: os.pathsep.join(filter(None, [str(path), os.environ.get(name)]))
        for name, path in (("PYTHONPATH", directory), ("PATH", directory / "bin"))
    }


def _fetch_source(work: Path, variables: Mapping[str, str]) -> Path:
    print(f"  downloading the source of Horovod {HOROVOD_VERSION}", flush=True)
    requirement = work / "requirement.txt"
    requirement.write_text(f"horovod=={HOROVOD_VERSION} --hash=sha256:{_SOURCE_SHA256}\n")
    options = ["--no-deps", "--no-binary", "horovod", "--no-build-isolation"]
    pip("download", *options, "-d", str(work), "-r", str(requirement), variables=variables)
    source = work / f"horovod-{HOROVOD_VERSION}"
    subprocess.run(["tar", "-xzf", f"{source}.tar.gz", "-C", str(work)], check=True)
    return source


def _nccl_variables(work: Path, rpath: str) -> dict[str, str]:
    """Returns the variables for a build with NCCL. It uses the NCCL that was installed with PyTorch, if any."""
    variables = {"HOROVOD_GPU_OPERATIONS": "NCCL", "HOROVOD_NCCL_LINK": "SHARED"}
    spec = importlib.util.find_spec("nvidia") and importlib.util.find_spec("nvidia.nccl")
    if spec is None or not spec.submodule_search_locations:
        return variables
    nccl = Path(next(iter(spec.submodule_search_locations)))
    # The linker looks for libnccl.so, but the package has only the versioned name.
    (work / "nccl").mkdir()
    (work / "nccl" / "libnccl.so").symlink_to(nccl / "lib" / "libnccl.so.2")
    return variables | {
        "HOROVOD_NCCL_INCLUDE": str(nccl / "include"),
        "HOROVOD_NCCL_LIB": str(work / "nccl"),
        "HOROVOD_RPATH": f"{rpath};$ORIGIN/../../nvidia/nccl/lib",
    }


def _require_same_mpi(log: str, mpi_library: str) -> None:
    found = re.findall(r"Found MPI_CXX: (\S+)", log)
    if not found or Path(found[-1]).resolve().parent != Path(mpi_library).parent:
        raise BuildError(
            f"CMake found the MPI library {found[-1] if found else '(none)'}, "
            f"but mpicxx links with {mpi_library}; remove the other MPI from PATH"
        )
