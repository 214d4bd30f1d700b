#!/usr/bin/env bash
# Compiles and links Horovod with CUDA and NCCL, using NVIDIA's compiler from PyPI, and loads the result. It needs no GPU.
#
#   scripts/test_cuda_build.sh [--directory DIRECTORY] [--jobs N] [--architectures LIST]
#
# --directory      where the compiler, the wheel and the log go (default: a new temporary directory)
# --jobs           the number of compilers that run at once (default: as many as the cores and the memory allow)
# --architectures  the compute capabilities to compile for, such as 80,90, or all (default: 80)
#
# Activate an environment that has Horovod's dependencies and a torch for CUDA 13 or newer, such as the one that
# scripts/setup.sh creates. Nothing is installed into it. The script averages CPU tensors with the new build on two ranks.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=scripts/environment.sh
source "$root/scripts/environment.sh"

directory='' jobs=0 architectures=80
while [ $# -gt 0 ]; do
  case $1 in
    -h | --help) print_help "${BASH_SOURCE[0]}"; exit ;;
    --directory | --jobs | --architectures) [ $# -ge 2 ] || refuse "$1 needs a value" ;;&
    --directory) directory=$(realpath -m "$2") ;;
    --jobs) jobs=$2 ;;
    --architectures) architectures=$2 ;;
    *) refuse "unknown argument $1; see scripts/test_cuda_build.sh --help" ;;
  esac
  shift 2
done
[[ $jobs =~ ^[0-9]+$ ]] || refuse "--jobs $jobs is not a number"
[[ $architectures =~ ^(all|[0-9]+(,[0-9]+)*)$ ]] || refuse "--architectures $architectures is neither all nor a list such as 80,90"
is_supported_python python || refuse "no environment is active; run: source .venv/bin/activate"
[ -n "$directory" ] || directory=$(mktemp -d -t pushreduce-cuda-build-XXXXXX)
mkdir -p "$directory"
unset HOROVOD_BUILD_CUDA_CC_LIST
[ "$architectures" = all ] || export HOROVOD_BUILD_CUDA_CC_LIST=$architectures
export PYTHONPATH=$root/src

python - "$directory" "$jobs" <<'PYTHON'
import sys
import sysconfig
from pathlib import Path

from pushreduce.cli.entry import clean_exit
from pushreduce.research.cluster.horovod_build import cuda_toolkit, target, toolchain, wheel

directory, jobs = Path(sys.argv[1]), int(sys.argv[2])
with clean_exit("error"):
    torch, mpi = target.require_torch(), toolchain.require_mpi()
    if not torch.cuda:
        raise ValueError(f"torch {torch.version} is built without CUDA; install a CUDA build")
    toolkit = cuda_toolkit.pypi_toolkit(torch.cuda, directory)
    wanted = target.Target(torch.version, str(mpi), toolchain.library_of(mpi), cuda=toolkit)
    # The wheel finds MPI and NCCL relative to itself, so it is unpacked into a copy of the environment's layout.
    installed = Path(sysconfig.get_path("platlib"))
    packages = directory / "environment" / installed.relative_to(sys.prefix)
    try:
        wheel.fetch_cuda_toolkit(toolkit)
        if not wheel.is_cached(wanted.wheel_directory(directory)):
            wheel.build(wanted, directory, jobs)
        (built,) = wanted.wheel_directory(directory).glob("*.whl")
        wheel.pip("install", "--no-deps", "--no-index", "--upgrade", "--target", str(packages), str(built))
    except wheel.BuildError as error:
        sys.exit(f"error: {error}")
    links = {packages / "nvidia": installed / "nvidia", directory / "packages": packages}
    for entry in Path(sys.prefix).glob("lib/*"):
        if not entry.name.startswith("python"):
            links[directory / "environment" / "lib" / entry.name] = entry
    for link, original in links.items():
        link.unlink(missing_ok=True)
        link.symlink_to(original)
PYTHON

export PYTHONPATH=$directory/packages:$PYTHONPATH
python - <<'PYTHON'
import horovod.torch as hvd

if not (hvd.cuda_built() and hvd.nccl_built()):
    raise SystemExit(f"error: {hvd.__file__} was built without CUDA or without NCCL")
print(f"{hvd.__file__} loads, and has CUDA and NCCL {hvd.nccl_built()}")
PYTHON
python -m pushreduce install-horovod --check
echo "The CUDA build passed; its files are in $directory"
