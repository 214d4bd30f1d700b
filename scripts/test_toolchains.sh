#!/usr/bin/env bash
# Installs the project into new conda-forge environments, builds Horovod in each, and trains on 2 ranks.
#
#   scripts/test_toolchains.sh [--directory DIRECTORY] [oldest] [newest] [environment]
#
# oldest       Python 3.15 and gcc 11, with a plain install of the package at the versions of requirements.txt
# newest       Python 3.15 and gcc 16, installed in the same way
# environment  environment.yml, followed as written
# --directory  where the environments and logs go (default: a new temporary directory)
#
# Without a name it tests all three, one after the other. It needs micromamba and about 8 GB of disk space. Horovod is always
# compiled, because a cached wheel would not test the compiler. An environment is removed if its test passes.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=scripts/environment.sh
source "$root/scripts/environment.sh"

declare -A versions=([oldest]="python=3.15 gxx=11" [newest]="python=3.15 gxx=16")
names=() directory=''
while [ $# -gt 0 ]; do
  case $1 in
    oldest | newest | environment) names+=("$1") ;;
    --directory)
      [ $# -ge 2 ] || refuse "--directory needs a value"
      directory=$(realpath -m "$2")
      shift
      ;;
    -h | --help) print_help "${BASH_SOURCE[0]}"; exit ;;
    *) refuse "unknown argument $1; see scripts/test_toolchains.sh --help" ;;
  esac
  shift
done
[ ${#names[@]} != 0 ] || names=(oldest newest environment)
command -v micromamba >/dev/null || refuse "there is no micromamba on PATH; install it and try again"
[ -n "$directory" ] || directory=$(mktemp -d -t pushreduce-toolchains-XXXXXX)
mkdir -p "$directory"
PATH=$(path_without_environments)
unset PYTHONHOME PYTHONPATH VIRTUAL_ENV CC CXX

#   test_toolchain NAME WORK_DIRECTORY
test_toolchain() {
  local name=$1 work=$2
  local activated=(micromamba run -p "$work/env")
  # pip writes build files into the project's directory, so it gets a copy.
  mkdir "$work/project"
  cp -R "$root"/{src,pyproject.toml,README.md,LICENSE,requirements.txt,environment.yml} "$work/project"
  cd "$work/project"
  if [ "$name" = environment ]; then
    micromamba create -y -p "$work/env" -f environment.yml
    "${activated[@]}" pip install --no-deps --no-build-isolation -e .
  else
    # shellcheck disable=SC2086
    micromamba create -y -p "$work/env" --override-channels -c conda-forge ${versions[$name]} pip 'mpich>=4' cmake make
    "${activated[@]}" pip install -c requirements.txt .
  fi
  cd "$work"
  XDG_CACHE_HOME=$work/cache "${activated[@]}" pushreduce install-horovod --cpu
  "${activated[@]}" timeout 600 mpirun -np 2 pushreduce train --run-dir run
  test -s run/summary.json
  # The build log names the compiler that CMake actually used.
  echo "$("${activated[@]}" python --version)," \
    "$(grep -m1 -oP 'CXX compiler identification is \K.*' cache/pushreduce/build-horovod.log)," \
    "$("${activated[@]}" cmake --version | sed -n 1p)" >versions
}

failed=0
for name in "${names[@]}"; do
  work=$(mktemp -d "$directory/$name-XXXXXX")
  log=$directory/$name.log
  echo "Testing $name; the log is $log"
  # A subshell that is tested with `if` or `||` would ignore `set -e`.
  set +e
  (set -e; test_toolchain "$name" "$work") >"$log" 2>&1
  code=$?
  set -e
  if [ $code = 0 ]; then
    echo "$name passed: $(cat "$work/versions")"
    rm -rf "$work"
  else
    tail -n 10 "$log"
    echo "$name failed; its environment is in $work"
    failed=$((failed + 1))
  fi
done
echo "$((${#names[@]} - failed)) passed, $failed failed"
[ $failed = 0 ]
