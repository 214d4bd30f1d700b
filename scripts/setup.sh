#!/usr/bin/env bash
# Creates this checkout's environment, with the Python packages, MPI, Horovod and an editable install of pushreduce.
#
#   scripts/setup.sh [--mpi auto|system|mpich|openmpi] [--gpu|--cpu|--nvcc-from-pypi]
#
# --mpi   system uses the MPI whose mpicxx and mpirun are on PATH (Open MPI >= 4.1 or MPICH >= 4). mpich and openmpi install
#         that MPI from PyPI. The default, auto, means system if there is one and mpich otherwise.
#         The environment for the first MPI is .venv, and the environment for any other is .venv-MPI.
# --gpu   builds Horovod with NCCL. This is the default if a GPU and an nvcc that suits torch are found.
# --cpu   builds Horovod without NCCL.
# --nvcc-from-pypi  builds Horovod with NCCL, and downloads NVIDIA's CUDA compiler from PyPI for that.
#
# It needs the Python that .python-version names, but not root. Run it again after changing requirements.txt.
# Afterwards run: source .venv/bin/activate
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=scripts/environment.sh
source "$root/scripts/environment.sh"

mpi=auto gpu=auto
while [ $# -gt 0 ]; do
  case $1 in
    --mpi)
      mpi=${2-}
      [ $# -lt 2 ] || shift
      ;;
    --mpi=*) mpi=${1#--mpi=} ;;
    --gpu) gpu=yes ;;
    --cpu) gpu=no ;;
    --nvcc-from-pypi) gpu=pypi ;;
    -h | --help) print_help "${BASH_SOURCE[0]}"; exit ;;
    *) refuse "unknown option $1; see scripts/setup.sh --help" ;;
  esac
  shift
done
PATH=$(path_without_environments)
unset PYTHONHOME PYTHONPATH VIRTUAL_ENV

python=$(require_pinned_python)
# shellcheck source=scripts/horovod_needs.sh
source "$root/scripts/horovod_needs.sh"

# --- choose the MPI ---------------------------------------------------------------------------------------------------

first_mpi=$(cat "$root/.venv/mpi" 2>/dev/null || true)
[ "$mpi" != auto ] || [ -z "$first_mpi" ] || mpi=$first_mpi
found=$(mpi_on_path)
case $mpi in
  auto)
    mpi=mpich
    # shellcheck disable=SC2086
    if [ -n "$found" ] && supported $found; then
      mpi=system
    elif [ -n "$found" ]; then
      echo "The MPI on PATH ($found) is too old (needed: $supported_mpis), so MPICH $mpich_version from PyPI is used instead"
    fi
    ;;
  system)
    [ -n "$found" ] || refuse "--mpi system was given, but PATH has no mpicxx and mpirun of Open MPI or MPICH; add them (module load, apt-get install libopenmpi-dev openmpi-bin) or use --mpi mpich"
    # shellcheck disable=SC2086
    supported $found || refuse "the MPI on PATH ($found) is too old (needed: $supported_mpis); use --mpi mpich"
    ;;
  mpich | openmpi) ;;
  *) refuse "--mpi ${mpi:-without a value} is not one of auto, system, mpich, openmpi" ;;
esac
case $mpi in
  mpich) mpi_text="MPICH $mpich_version from PyPI" ;;
  openmpi) mpi_text="Open MPI $openmpi_version from PyPI" ;;
  system) mpi_text="the MPI at $(command -v mpicxx) ($found)" ;;
esac
venv=$root/.venv
[ -z "$first_mpi" ] || [ "$first_mpi" = "$mpi" ] || venv=$root/.venv-$mpi

case $gpu in yes | pypi) require_gpu ;; esac

# --- check the prerequisites ------------------------------------------------------------------------------------------

stamp=$(
  echo "$root" "$mpi" "$found" "$mpich_version" "$openmpi_version" "gpu $gpu $(! has_gpu || nvcc_version)" "$("$python" --version)"
  cd "$root"
  sha256sum requirements.txt pyproject.toml scripts/{setup,environment,horovod_needs,install_horovod}.sh \
    src/pushreduce/cli/install_horovod.py src/pushreduce/research/cluster/horovod_build/*.py
)
if [ "$stamp" = "$(cat "$venv/setup_stamp" 2>/dev/null)" ] && "$venv/bin/python" -c 'import sys' 2>/dev/null; then
  echo "$venv is up to date ($mpi_text)"
  exit 0
fi

"$python" -c 'import venv, ensurepip' 2>/dev/null ||
  refuse "$python cannot create environments; install its venv module (Debian: apt-get install python3-venv)"
require_compilers "$python" 20
cache=$(require_cache)
[ -w "$root" ] || refuse "cannot create the environment because $root is not writable; copy the checkout to a writable directory"
cached=()
if [ ! -x "$venv/bin/python" ]; then
  free_kb=$(df -Pk "$root" | awk 'NR == 2 {print $4}')
  [ "$free_kb" -ge $((8 * 1024 * 1024)) ] ||
    refuse "$root has only $((free_kb / 1024 / 1024)) GB free, and 8 GB are needed; free some space or move the checkout to a larger disk"
  # The packages take 6 GB, and pip's download cache would take another 3 GB.
  [ "$free_kb" -ge $((12 * 1024 * 1024)) ] || cached=(--no-cache-dir)
fi

# --- create the environment -------------------------------------------------------------------------------------------

echo "Setting up $venv with $("$python" --version) and $mpi_text"
log=$cache/setup.log
pip=("$venv/bin/python" -m pip --disable-pip-version-check)
nothing() { :; }
installed_size() { du -sm "$venv" 2>/dev/null | awk '$1 >= 100 {printf "%d00 MB installed", $1 / 100}'; }
run() {
  local what=$1 status=$2
  shift 2
  echo "$what"
  with_progress "$log" "$status" "$@" || {
    grep -iE '^ *(error|fatal)' "$log" | tail -n 5 >&2 || tail -n 15 "$log" >&2
    fail "this step failed; its log is $log"
  }
}

# An environment contains absolute paths, so it is recreated if the checkout has moved or Python has changed.
if [ "$(head -1 "$venv/setup_origin" 2>/dev/null)" != "$root $("$python" --version)" ]; then
  run "[1/4] Creating the environment" nothing "$python" -m venv --clear "$venv"
  echo "$root $("$python" --version)" >"$venv/setup_origin"
fi
rm -f "$venv/setup_stamp"
run "[2/4] Installing the packages of requirements.txt (up to 3 GB to download; 2-15 minutes)" installed_size \
  "${pip[@]}" install "${cached[@]}" --no-compile -r "$root/requirements.txt"
# pip would compile the packages on one core. Like pip, this passes over their few files that are not valid Python.
"$venv/bin/python" -m compileall -qq -j 0 "$venv/lib" "$root/src" >>"$log" 2>&1 || true

horovod=(--replace)
if [ "$mpi" = system ]; then
  echo "Linking $(command -v mpirun) into the environment"
  # These are wrapper scripts, not links, because both MPIs find their other files relative to their own path. If Open MPI's
  # mpirun is called by its full path, it puts its directory, which may hold another python, first on the ranks' PATH. It
  # therefore gets its bare name through `exec -a`. MPICH's mpirun needs the full path.
  for program in mpirun mpiexec mpicc mpicxx; do
    name=
    case $found in openmpi*) name="-a $program " ;; esac
    printf '#!/usr/bin/env bash\nexec %s"%s" "$@"\n' "$name" "$(command -v $program)" >"$venv/bin/$program"
    chmod +x "$venv/bin/$program"
  done
else
  horovod+=(--mpi "$mpi")
fi
case $gpu in yes) horovod+=(--gpu) ;; no) horovod+=(--cpu) ;; pypi) horovod+=(--nvcc-from-pypi) ;; esac
allow_more_ranks_than_cores "$venv"
echo "$mpi" >"$venv/mpi"
enter_environment "$venv"

echo "[3/4] Installing Horovod (the first build takes 3-6 minutes and is cached in $cache)"
"$root/scripts/install_horovod.sh" "${horovod[@]}" | sed -u 's/^/      /'
run "[4/4] Installing pushreduce in editable mode" nothing "${pip[@]}" install --no-deps --no-build-isolation -e "$root"
cd "$root"
# Make the package `experiments` importable from any directory, so that its scripts also run by their paths.
echo "$root" >"$("$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/experiments_checkout.pth"
echo "$stamp" >"$venv/setup_stamp"
echo "Ready. Next: source ${venv#"$PWD"/}/bin/activate"
