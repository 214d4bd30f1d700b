# shellcheck shell=bash
# Gives shell scripts the checks of pushreduce.research.cluster.horovod_build.toolchain, so that they can refuse before any download.
# Source it after environment.sh. The checks run with $python, which must be Python 3.15 or newer, or else with python3.

# Runs a Python statement with the names of the toolchain module. A failed check prints one line and returns 2.
#   toolchain STATEMENT [ARGUMENTS...]
toolchain() {
  PYTHONPATH=${root:?}/src "${python:-python3}" -c "
import sys
from pushreduce.cli.entry import clean_exit
from pushreduce.research.cluster.horovod_build.toolchain import *
with clean_exit('error'):
    $1" "${@:2}"
}

# Prints the MPI on PATH, such as "openmpi 4.1.4" or "mpich 4.2.0". Prints an empty line if there is none.
mpi_on_path() { toolchain 'print(mpi_on_path() or "")'; }

#   supported NAME VERSION
supported() { toolchain 'sys.exit(not is_supported(*sys.argv[1:]))' "$@"; }
# shellcheck disable=SC2034
supported_mpis=$(toolchain 'print(SUPPORTED_MPIS)')

#   require_compilers PYTHON CXX_STANDARD
require_compilers() { python=$1 toolchain 'require_compilers(int(sys.argv[1]))' "$2" || exit; }

#   cache=$(require_cache)
require_cache() { toolchain 'print(require_cache())' || exit; }

has_gpu() { toolchain 'sys.exit(not has_gpu())'; }
# Prints what changes when a CUDA toolkit is installed or replaced.
nvcc_version() { toolchain 'from pushreduce.research.cluster.horovod_build.cuda_toolkit import installed; print(*installed())'; }
require_gpu() { toolchain 'require_gpu()' || exit; }
