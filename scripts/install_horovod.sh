#!/usr/bin/env bash
# Runs `pushreduce install-horovod` from this checkout in the active environment, even if pushreduce is not installed there.
#
#   scripts/install_horovod.sh [--mpi mpich|openmpi] [--gpu|--cpu|--nvcc-from-pypi] [--replace] [--dry-run|--check]
#
# --help explains the options.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=scripts/environment.sh
source "$root/scripts/environment.sh"

command -v python >/dev/null ||
  refuse "no environment is active (there is no python on PATH); activate the one that has your torch (source ENV/bin/activate, conda activate ENV)"
is_supported_python python ||
  refuse "$(command -v python) is older than Python 3.15; activate an environment with a newer one"
export PYTHONPATH=$root/src${PYTHONPATH:+:$PYTHONPATH}
exec python -c 'import sys; from pushreduce.cli.install_horovod import main; sys.exit(main())' "$@"
