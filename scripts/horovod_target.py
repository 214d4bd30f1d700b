"""Prints, as shell assignments, the target that `pushreduce install-horovod` would build Horovod for.

    python scripts/horovod_target.py environment --python-bin "$(command -v python)"
    python scripts/horovod_target.py wheel --mpi "mpich 5.0.2" --link-line "$(mpicxx -show)" --cache DIRECTORY ...

It works before pushreduce has been installed, and exits with code 2 if Horovod cannot be built.
"""

import argparse
import platform
import shlex
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "src"))

from pushreduce.cli.entry import clean_exit
from pushreduce.cluster.horovod_build import cuda_toolkit, edits, target, toolchain


def environment(options: argparse.Namespace) -> dict[str, str]:
    target.require_environment(options.python_bin)
    torch = target.require_torch()
    return {
        "prefix": sys.prefix,
        "python_version": platform.python_version(),
        "torch_version": torch.version,
        "torch_cuda": torch.cuda,
        "cxx_standard": str(edits.cxx_standard(torch.version)),
        "packages": " ".join([*target.HOROVOD_REQUIREMENTS, *target.SHARED_REQUIREMENTS]),
    }


def wheel(options: argparse.Namespace) -> dict[str, str]:
    library = toolchain.find_mpi_library(options.link_line, options.default_library)
    gpu = options.operations == "nccl"
    cuda = cuda_toolkit.require_toolkit(target.require_torch().cuda, Path(options.cache)) if gpu else None
    wanted = target.Target(options.torch, options.mpi, library, gpu, cuda)
    state, difference = target.find_horovod(wanted.key)
    return {
        "mpi_library": library,
        "rpath": wanted.rpath,
        "key": wanted.key,
        "wheel_dir": str(wanted.wheel_directory(Path(options.cache))),
        "horovod": state,
        "other_horovod": difference,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    subjects = parser.add_subparsers(dest="subject", required=True)
    subjects.add_parser("environment").add_argument("--python-bin", required=True)
    wheel_parser = subjects.add_parser("wheel")
    for flag in ("--torch", "--mpi", "--link-line", "--default-library", "--operations", "--cache"):
        wheel_parser.add_argument(flag, required=True)
    options = parser.parse_args()
    with clean_exit("error"):
        values = environment(options) if options.subject == "environment" else wheel(options)
    for name, value in values.items():
        print(f"{name}={shlex.quote(value)}")


if __name__ == "__main__":
    main()
