#!/usr/bin/env bash
# Runs the tests, after setting up the environment (.venv) if necessary.
#
#   scripts/test.sh             runs the linters and every test that is not marked `slow`
#   scripts/test.sh --all       adds the slow tests, more numbers of ranks, the second MPI and the soak test
#                               It skips what has passed with the same files and environment.
#   scripts/test.sh --all AREA...   runs only these areas of tests/areas.py, such as run, ddp, ssh, join or mpi
#   scripts/test.sh --fast      runs only the linters, and the unit, simulated and two-rank tests that are not slow
#   scripts/test.sh --mpi all   builds mpich, openmpi and the system's MPI if there is one, each in its own environment, runs
#                               all tests on each, and writes the log to runs/mpi_matrix/
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=scripts/environment.sh
source "$root/scripts/environment.sh"
cd "$root"
# Containers often set this variable, which would make every process that a test starts recompile the package.
unset PYTHONDONTWRITEBYTECODE

# The extent of the run is also the name of its Hypothesis profile.
areas=()
case "${*:-}" in
  "") extent=short ;;
  --all | "--all "*)
    extent=all
    areas=("${@:2}")
    ;;
  --fast) extent=fast ;;
  "--mpi all" | --mpi=all)
    mkdir -p runs/mpi_matrix
    log=runs/mpi_matrix/$(date +%Y-%m-%d).log
    first_mpi=$(cat .venv/mpi 2>/dev/null || true)
    mpis=(mpich openmpi)
    (PATH=$(path_without_environments) && command -v mpicxx && command -v mpirun) >/dev/null && mpis+=(system)
    for mpi in "${mpis[@]}"; do
      venv=.venv-$mpi
      # The first environment that is set up in this checkout becomes .venv.
      [ -n "$first_mpi" ] || first_mpi=$mpi
      [ "$first_mpi" != "$mpi" ] || venv=.venv
      echo "=== $mpi, commit $(git describe --always --dirty 2>/dev/null || echo unknown), $(date -u +%FT%TZ)"
      { scripts/setup.sh --mpi "$mpi" && PUSHREDUCE_TEST_COLD=1 PUSHREDUCE_TEST_ENVIRONMENT=$venv scripts/test.sh --all; } ||
        echo "  FAILED   set-up or tests of $mpi"
    done 2>&1 | tee "$log"
    grep -E '^(===|  (passed|FAILED|skipped))' "$log"
    echo "log: $log"
    ! grep -q '^  FAILED' "$log"
    exit
    ;;
  *) refuse "unknown arguments $*; usage: scripts/test.sh [--all [AREA...] | --fast | --mpi all]" ;;
esac

venv=${PUSHREDUCE_TEST_ENVIRONMENT:-.venv}
[ -n "${PUSHREDUCE_TEST_ENVIRONMENT-}" ] || scripts/setup.sh
enter_environment "$root/$venv"
logs=$(mktemp -d)
background=
# shellcheck disable=SC2317
clean_up() {
  rm -rf "$logs"
  if [ -n "$background" ]; then
    # SIGINT lets pytest end the processes that its tests have started.
    kill -INT -- "-$background" 2>/dev/null || true
    wait "$background" || true
  fi
}
trap clean_up EXIT
if [ "$extent" = all ]; then
  names=$(python tests/areas.py names "${areas[@]}")
  mapfile -t areas <<<"$names"
  mkdir -p runs/tests/passed runs/tests/durations
  # This file has a line for each test file and each part on real ranks that has passed with this fingerprint.
  # Further options of pytest can leave out tests, so what passes with them proves nothing, and is forgotten.
  passed=$logs/passed
  if [ -z "${PYTEST_ADDOPTS-}" ] && fingerprint=$(python tests/fingerprint.py); then
    passed=runs/tests/passed/$fingerprint
  fi
  touch "$passed"
  # The time limit is for tests that hang, and a slow test may get only a part of a core.
  export PYTEST_ADDOPTS="--timeout 900 --durations 20 ${PYTEST_ADDOPTS-}"
else
  export PYTEST_ADDOPTS="-m 'not slow' ${PYTEST_ADDOPTS-}"
fi
# nproc would report OMP_NUM_THREADS. A worker and its ranks need up to 3 GiB of memory.
num_cores=$(env -u OMP_NUM_THREADS nproc)
max_workers=$(awk '/^MemAvailable/ { n = int($2 / 3 / 1024 / 1024); print (n < 2 ? 2 : n > 16 ? 16 : n) }' /proc/meminfo)
# limited_workers NUMBER: prints that number of workers as far as memory allows, unless the user has chosen one.
limited_workers() { echo "${PUSHREDUCE_TEST_WORKERS:-$(($1 < max_workers ? $1 : max_workers))}"; }
num_workers=$(limited_workers "$num_cores")
# The hosts of a job spend much of their time waiting for each other, so tests of commands get half as many again.
num_command_workers=$(limited_workers $((num_cores * 3 / 2)))
# Prints how long all cores together have been busy since the machine started. The shell's `times` would miss the ranks
# that are not its descendants. The fields are user, nice, system, irq and softirq.
machine_cpu_seconds() { awk -v ticks="$(getconf CLK_TCK)" '$1 == "cpu" { printf "%d", ($2 + $3 + $4 + $7 + $8) / ticks }' /proc/stat; }
SECONDS=0
cpu_seconds_at_start=$(machine_cpu_seconds)
# All parts share one server of warm starts, which ends when this script closes the pipe.
export WARM_START_FOLDER=$logs/warm
mkdir "$WARM_START_FOLDER"
mkfifo "$WARM_START_FOLDER/stdin"
exec 9<>"$WARM_START_FOLDER/stdin"
# The results are collected in a file, because some parts run in a background shell.
summary=$logs/summary

# part NAME COMMAND...: runs the command, records its result, and sets has_passed. A failure does not stop the script.
part() {
  local name=$1 started=$SECONDS
  shift
  echo
  echo "--- $name"
  has_passed=no
  if "$@"; then
    has_passed=yes
    echo "passed   $name ($((SECONDS - started)) s)" >>"$summary"
  else
    echo "FAILED   $name (exit code $?, $((SECONDS - started)) s)" >>"$summary"
  fi
}
skip() { echo "skipped  $1: $2" >>"$summary"; }

skip_as_passed() { skip "$1" "it has passed with the same files and environment"; }

# part_once NAME COMMAND...: works like `part`, unless that part has passed before.
part_once() {
  if grep -qxF "$1" "$passed"; then
    skip_as_passed "$1"
    return
  fi
  part "$@"
  [ "$has_passed" = no ] || echo "$1" >>"$passed"
}

# start_in_background COMMAND...: starts the command and holds back its output until wait_for_background is called.
start_in_background() {
  : >"$logs/background"
  echo "Further tests run in the background. To watch them: tail -f $logs/background"
  # Job control gives the command its own process group, to which clean_up sends SIGINT.
  set -m
  # pytest handles that signal itself, so without the trap the next part would start.
  (trap 'exit 130' INT && "$@") </dev/null >>"$logs/background" 2>&1 &
  background=$!
  set +m
}

# Shows the output of the background command from its beginning, until the command ends.
wait_for_background() {
  tail -n +1 -f --pid "$background" "$logs/background" &
  wait "$background" || echo "FAILED   the parts in the background ended early (exit code $?)" >>"$summary"
  background=
  wait
}

# yielding COMMAND...: runs the command with ranks of MPICH that sleep briefly while they wait. By default they spin, and
# take the cores from the ranks that they are waiting for. For Open MPI, the program makes a similar setting itself.
# shellcheck disable=SC2317
yielding() {
  MPIR_CVAR_CH4_PROGRESS_THROTTLE=1 MPIR_CVAR_CH4_PROGRESS_THROTTLE_NO_PROGRESS_COUNT=100 MPIR_CVAR_ENABLE_HEAVY_YIELD=1 "$@"
}

# on_ranks NUM_RANKS PYTEST_ARGUMENTS...: runs pytest on that many ranks. It shows rank 0's output, and the others' output
# only after a failure.
# The time limit only ends a job that hangs inside MPI, where the time limit of a single test cannot interrupt it.
# shellcheck disable=SC2317
on_ranks() {
  local ranks=$1 code=0
  shift
  rm -f "$logs"/rank*
  # shellcheck disable=SC2016
  timeout --kill-after=10 1800 mpirun -np "$ranks" bash -c '
    rank=${OMPI_COMM_WORLD_RANK:-${PMI_RANK:-0}}
    # Ranks that end together would race to clean up a common folder.
    set -- "$@" --basetemp "$0/temp$rank"
    if [ "$rank" = 0 ]; then exec python -m pytest "$@"; fi
    exec python -m pytest "$@" -p no:cacheprovider >"$0/rank$rank.log" 2>&1
  ' "$logs" "$@" || code=$?
  if [ "$code" != 0 ]; then
    for log in "$logs"/rank*.log; do
      [ ! -e "$log" ] || { echo "... $(basename "$log" .log):"; tail -n 40 "$log"; }
    done
  fi
  return "$code"
}

# on_torch_ranks NUM_RANKS PYTEST_ARGUMENTS...: does the same on the torch.distributed backend.
# shellcheck disable=SC2317
on_torch_ranks() { PUSHREDUCE_BACKEND=torch on_ranks "$@"; }

# shellcheck disable=SC2317
on_ranks_of_other_mpi() {
  (
    enter_environment "$root/.venv-mailbox-$other_mpi"
    export PYTHONPATH=$root/src
    on_ranks "$@"
  )
}

# on_cores NUM_WORKERS PYTEST_ARGUMENTS...: runs tests side by side. A single worker needs no process to direct it.
# A crashed worker is not replaced, because pytest-xdist 3.8 may then wait forever.
# shellcheck disable=SC2317
on_cores() { OMP_NUM_THREADS=1 python -m pytest --instafail --max-worker-restart 0 -n "$(($1 > 1 ? $1 : 0))" "${@:2}"; }

# Prints why the tests on emulated hosts cannot run here, if there is a reason.
why_no_hosts() {
  if [ "$(id -u)" != 0 ]; then
    echo "they need root, for network namespaces"
  elif ! command -v ip >/dev/null || ! command -v tc >/dev/null; then
    echo "ip and tc (iproute2) are not installed"
  fi
}

# These parts keep all cores busy.
# shellcheck disable=SC2317
short_parts_that_compute() {
  if [ "$extent" = fast ]; then
    part "unit and simulated tests" on_cores "$num_workers" --dist worksteal tests/unit tests/parallel --hypothesis-profile fast
    return
  fi
  # From one queue, a worker that has finished its files takes others, and imports the libraries only once.
  part "unit, simulated, end-to-end, compatibility and conformance tests" yielding on_cores "$num_workers" --dist loadfile \
    --no-loadscope-reorder tests/end_to_end tests/compatibility tests/conformance --ignore tests/end_to_end/test_soak.py \
    tests/parallel tests/unit --hypothesis-profile short
}

# These parts spend much of their time waiting for other ranks, slow links and time-outs. They run one at a time.
short_parts_that_wait() {
  part "parallel tests, 2 ranks" yielding on_ranks 2 tests/parallel --cluster real
  [ "$extent" != fast ] || return 0
  part "parallel tests, 2 ranks, torch.distributed" on_torch_ranks 2 tests/parallel --cluster real
  part "mailbox tests, 2 ranks" yielding on_ranks 2 tests/mailbox
  if [ -n "$(why_no_hosts)" ]; then
    skip "multi-host tests" "$(why_no_hosts)"
  else
    part "multi-host tests" yielding python -m pytest --instafail tests/multi_host
  fi
}

is_chosen() { [[ " ${areas[*]} " == *" $1 "* ]]; }

# part_of_files KIND NAME COMMAND...: gives a command of pytest the chosen areas' test files of this kind, except those
# that have passed before. One call serves all areas, because each would import the libraries again in every worker, and
# leave workers idle at its end.
part_of_files() {
  local kind=$1 name=$2 chosen files
  shift 2
  chosen=$(python tests/areas.py files "${areas[@]}" "$kind")
  [ -n "$chosen" ] || return 0
  mapfile -t files < <(grep -vxF -f "$passed" <<<"$chosen")
  if [ "${#files[@]}" = 0 ]; then
    skip_as_passed "$name"
  elif [ "$kind" = multi_host ] && [ -n "$(why_no_hosts)" ]; then
    skip "$name" "$(why_no_hosts)"
  else
    part "$name" "$@" --continue-on-collection-errors "--passed-files=$passed" \
      "--file-durations=runs/tests/durations/$kind.txt" "${files[@]}"
    # pytest notes each file as it passes, but not one in which it has found no test to run.
    [ "$has_passed" = no ] || printf '%s\n' "${files[@]}" >>"$passed"
  fi
}

# shellcheck disable=SC2317
all_parts_that_compute() {
  # The shorter part comes first, so that its failures show early.
  part_of_files in_process "unit and simulated tests" on_cores "$num_workers" --dist worksteal --hypothesis-profile all
  # The tests of one file stay in one process, because several of them look at the same runs. The areas with the longest
  # files come first, so the workers end at about the same time.
  part_of_files commands "tests of commands" yielding on_cores "$num_command_workers" --dist loadfile --no-loadscope-reorder
}

all_parts_that_wait() {
  local on_transport=(tests/parallel --cluster real --transport)
  if is_chosen ranks; then
    # Each backend has one pass over all tests. Further numbers of ranks repeat only what depends most on that number.
    # The word "real" also selects the tests with that mark, some of which need exactly four ranks.
    local on_four="test_communicator or test_every_algorithm or test_hosts_as_workers or test_locked_vectors or real"
    part_once "ranks: parallel tests, 2 ranks" yielding on_ranks 2 "${on_transport[@]}"
    part_once "ranks: central parallel tests, 4 ranks" yielding on_ranks 4 "${on_transport[@]}" -k "$on_four"
    part_once "ranks: central parallel tests, 1 rank" on_ranks 1 "${on_transport[@]}" -k "test_communicator or equals or real"
  fi
  if is_chosen torch; then
    part_once "torch: parallel tests, 3 ranks" on_torch_ranks 3 "${on_transport[@]}"
  fi
  part_of_files multi_host "multi-host tests" yielding python -m pytest --instafail
  is_chosen mpi || return 0
  part_once "mpi: mailbox tests, 4 ranks" yielding on_ranks 4 tests/mailbox
  # The other MPI gets a separate environment without torch and Horovod. With --mpi all, that is unnecessary.
  if [ -z "${PUSHREDUCE_TEST_ENVIRONMENT-}" ]; then
    other_mpi=mpich
    if [[ $(mpirun --version) == *HYDRA* ]]; then other_mpi=openmpi; fi
    part "mpi: environment for the mailbox on $other_mpi" scripts/mailbox_environment.sh $other_mpi
    # This part always runs, because the fingerprint does not cover that environment.
    part "mpi: mailbox tests, 4 ranks, $other_mpi" yielding on_ranks_of_other_mpi 4 tests/mailbox
  else
    skip "mpi: mailbox tests on the second MPI" "PUSHREDUCE_TEST_ENVIRONMENT names the only environment to use"
  fi
}

# Eight ranks would take the cores from any other test, so these parts have the machine to themselves.
parts_with_eight_ranks() {
  if is_chosen ranks; then
    # The -k expression selects each graph and each overlap at least once.
    part_once "ranks: SGP against its oracle, 8 ranks" yielding on_ranks 8 tests/parallel/test_every_algorithm.py --cluster real \
      -k "equals and (sgp-0 or sgp-1 or ring or sgp-tau) and not (patience or num_peers or biased)"
  fi
  part_of_files soak "soak test" yielding python -m pytest
}

# The linters belong to no area.
has_linters=yes
[ "$extent" != all ] || [ $# = 1 ] || has_linters=no
if [ "$has_linters" = yes ]; then
  part "ruff check" ruff check .
  part "ruff format" ruff format --check .
  part "shellcheck" shellcheck --external-sources scripts/*.sh scripts/slurm.sbatch .ci/run
fi
if [ "$extent" = all ]; then
  start_in_background all_parts_that_compute
  [ "$has_linters" = no ] || part "mypy" mypy
  all_parts_that_wait
  wait_for_background
  parts_with_eight_ranks
else
  start_in_background short_parts_that_compute
  part "mypy" mypy
  short_parts_that_wait
  wait_for_background
fi

echo
echo "Tests with $(cat "$venv/mpi" 2>/dev/null || echo unknown) MPI in $venv ($SECONDS s):"
sed 's/^/  /' "$summary"
cpu_seconds=$(($(machine_cpu_seconds) - cpu_seconds_at_start))
echo "CPU time of the whole machine, including other programs: $((cpu_seconds / 60)).$((cpu_seconds % 60 / 6)) core-minutes"
if grep -q '^FAILED' "$summary"; then exit 1; fi
