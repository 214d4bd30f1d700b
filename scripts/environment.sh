# shellcheck shell=bash
# Functions that the shell scripts share. Source this file after setting $root to the checkout.

# The versions of the MPI packages on PyPI.
# shellcheck disable=SC2034
mpich_version=$(sed -n 's/^MPICH_VERSION = "\(.*\)"$/\1/p' "${root:?}/src/pushreduce/research/cluster/horovod_build/toolchain.py")
# shellcheck disable=SC2034
openmpi_version=$(sed -n 's/^OPENMPI_VERSION = "\(.*\)"$/\1/p' "$root/src/pushreduce/research/cluster/horovod_build/toolchain.py")

fail() {
  echo "error: $*" >&2
  exit 1
}

# Exits with code 2, which stands for a bad argument or a missing prerequisite.
refuse() {
  echo "error: $*" >&2
  exit 2
}

# Prints the comment at the top of a script.
print_help() { sed -n '2,/^set/s/^# \{0,1\}//p' "$1"; }

is_supported_python() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null; }

# Prints the path of a Python of the version in .python-version. The pinned packages may have no build for another.
#   python=$(require_pinned_python)
require_pinned_python() {
  local version candidate path
  version=$(<"$root/.python-version")
  for candidate in "python$version" python3; do
    # pyenv chooses the version by the current directory, so the path of its shim would not identify a Python.
    path=$(cd "$root" && "$candidate" -c 'import sys
if "%d.%d" % sys.version_info[:2] == sys.argv[1]: print(sys.executable)' "$version" 2>/dev/null) || continue
    [ -n "$path" ] || continue
    echo "$path"
    return
  done
  refuse "the packages of requirements.txt need Python $version, found $(python3 --version 2>/dev/null || echo none); put python$version on PATH (uv python install $version, pyenv install $version or conda create -n py python=$version)"
}

# Runs a command with its output in a log. Every ten seconds it shows the output of STATUS_FUNCTION, unless that is empty.
#   with_progress LOG STATUS_FUNCTION COMMAND...
with_progress() {
  local log=$1 status=$2 started=$SECONDS last=$SECONDS now pid
  shift 2
  "$@" >"$log" 2>&1 &
  pid=$!
  # A background process of a script ignores SIGINT, so without this trap Ctrl-C would leave it running.
  trap 'kill "$pid" 2>/dev/null; exit 130' INT TERM
  while kill -0 "$pid" 2>/dev/null; do
    sleep 1
    [ $((SECONDS - last)) -ge 10 ] || continue
    last=$SECONDS
    now=$($status)
    [ -z "$now" ] || echo "      $now, $((SECONDS - started)) s"
  done
  trap - INT TERM
  wait "$pid"
}

# Prints PATH without this checkout's environments, so that their MPI is not mistaken for the system's.
path_without_environments() {
  : "${root:?}"
  tr ':' '\n' <<<"$PATH" | grep -vE "^$root/\.venv[^/]*/bin/?$" | paste -sd: -
}

# Extends an environment's `activate` script so that Open MPI can start more ranks than there are cores.
#   allow_more_ranks_than_cores VENV
allow_more_ranks_than_cores() {
  grep -q OMPI_MCA "$1/bin/activate" || cat >>"$1/bin/activate" <<'ACTIVATE'

# By default Open MPI refuses more ranks than cores. Use a hostfile to limit the number of ranks on a host.
export OMPI_MCA_rmaps_base_oversubscribe="${OMPI_MCA_rmaps_base_oversubscribe:-1}"
export PRTE_MCA_rmaps_default_mapping_policy="${PRTE_MCA_rmaps_default_mapping_policy:-:oversubscribe}"
ACTIVATE
}

# Open MPI's mpirun refuses to run as root, which is the only user in many containers.
allow_root() {
  [ "$(id -u)" = 0 ] || return 0
  export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
  export PRTE_ALLOW_RUN_AS_ROOT=1 PRTE_ALLOW_RUN_AS_ROOT_CONFIRM=1
}

# Activates an environment that setup.sh created, and lets its MPI run as root.
#   enter_environment VENV
enter_environment() {
  unset PYTHONHOME
  # shellcheck disable=SC1091
  source "$1/bin/activate"
  allow_root
}
