#!/usr/bin/env bash
# Tests the oldest version of every dependency that pyproject.toml allows, on the oldest Python.
#
#   scripts/test_lower_bounds.sh [--install-only] [NAME==VERSION ...]
#
# NAME==VERSION   tries this version instead of the lower bound, for example torch==2.16.0
# --install-only  creates or updates the environment, and runs no tests
#
# The tests need no Horovod, and bring their own MPI for mpi4py. The environment is .venv-lower-bounds.
# It needs the Python that .python-version names and about 8 GB of disk space, and it is kept for the next run.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=scripts/environment.sh
source "$root/scripts/environment.sh"
cd "$root"

venv=$root/.venv-lower-bounds install_only='' chosen=()
for argument in "$@"; do
  case $argument in
    --install-only) install_only=yes ;;
    -h | --help) print_help scripts/test_lower_bounds.sh; exit ;;
    [a-z]*==[0-9]*) chosen+=("$argument") ;;
    *) refuse "unknown argument $argument; see scripts/test_lower_bounds.sh --help" ;;
  esac
done
PATH=$(path_without_environments)
python=$(require_pinned_python)
if [ ! -x "$venv/bin/pip" ] || [ "$("$venv/bin/python" --version)" != "$("$python" --version)" ]; then
  "$python" -m venv --clear "$venv"
fi
enter_environment "$venv"
export PYTHONPATH=$root/src OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1

python - "${chosen[@]}" >"$venv/requirements.txt" <<'PYTHON'
import re, sys
from pathlib import Path

project = Path("pyproject.toml").read_text().partition("[project]")[2].partition("[project.scripts]")[0]
# A resolver that merely prefers low versions would pass over a bound that cannot be installed.
versions = dict(re.findall(r'"([\w\[\]-]+)>=([\d.]+)', project))
pins = dict(re.findall(r"^([\w-]+)==(\S+)", Path("requirements.txt").read_text(), re.MULTILINE))
versions |= {name: pins[name] for name in ("pytest", "pytest-timeout", "hypothesis")}
versions.update(each.split("==") for each in sys.argv[1:])
print(*(f"{name}=={version}" for name, version in versions.items()), sep="\n")
PYTHON
echo "Installing into $venv"
# Most users have no MPI, so only the tests of the mailbox get mpi4py and an MPI library.
with_mpi=$venv/with_mpi
python -m pip uninstall --quiet --quiet --yes mpi4py
grep -v '^mpi4py==' "$venv/requirements.txt" | xargs python -m pip install --quiet --no-compile
[ -x "$with_mpi/bin/pip" ] || "$python" -m venv "$with_mpi"
grep -E '^(mpi4py|numpy|psutil|pytest|pytest-timeout)==' "$venv/requirements.txt" |
  xargs "$with_mpi/bin/python" -m pip install --quiet "mpich==$mpich_version"
[ -z "$install_only" ] || exit 0

# pip has compiled nothing, so Python should keep what it compiles.
unset PYTHONDONTWRITEBYTECODE
# Without this, older Transformers cannot resume on several CPU ranks, not even under DDP.
export ACCELERATE_TORCH_DEVICE=cpu CUDA_VISIBLE_DEVICES=''

failed=()
#   part NAME COMMAND...
part() {
  echo "== $1"
  timeout --foreground --kill-after 30 1200 "${@:2}" || failed+=("$1")
}
pytest=(python -m pytest -q --tb=short --disable-warnings)
on_two_ranks=(torchrun --standalone --local-addr 127.0.0.1 --nproc-per-node 2)

part "the algorithms against their oracles" "${on_two_ranks[@]}" -m pushreduce self-test
# The test of templates compares with those of a recent TRL.
part "fine-tuning" "${pytest[@]}" tests/unit/workloads/fine_tuning --ignore tests/unit/workloads/fine_tuning/test_templates.py
part "the other workloads, compression, settings, reports and the encrypted network" "${pytest[@]}" -m "not slow" \
  tests/unit/{workloads,settings,training/reporting} --ignore tests/unit/workloads/fine_tuning \
  tests/unit/compression/test_compressors.py tests/unit/communication/test_encrypted_network.py
PATH=$with_mpi/bin:$PATH part "the mailbox on MPICH" mpirun -np 2 "${pytest[@]}" -p no:cacheprovider -m "not slow" tests/mailbox
part "the manual" mkdocs build --quiet --site-dir "$venv/site"
part "the comparisons with DDP" "${pytest[@]}" tests/conformance -k torch-2
# The conftest.py of that folder skips all tests if there is no mpirun.
part "the examples" "${pytest[@]}" --noconftest tests/end_to_end/test_examples.py -k torchrun
part "pushreduce run" "${pytest[@]}" --noconftest tests/end_to_end/test_run{,_lightning,_properties}.py \
  -k "trl or lightning or three_processes or habits"
if [ -x .venv/bin/python ]; then
  PUSHREDUCE_TEST_OTHER_PYTHON=$root/.venv/bin/python part "hosts with two versions of torch" "${pytest[@]}" \
    --noconftest tests/end_to_end/test_joining.py -k two_versions
  PUSHREDUCE_TEST_OTHER_PYTHON=$root/.venv/bin/python part "pushreduce run with the oldest and the pinned versions" \
    "${pytest[@]}" --noconftest tests/end_to_end/test_run{,_restarts}.py -k "killed or stream or second_training or recipe"
fi

python -m pip list --format freeze | grep -E '^(torch|torchvision|lightning|transformers|accelerate|peft|trl|datasets|bitsandbytes)=='
[ ${#failed[@]} = 0 ] || fail "these parts failed:$(printf '\n  %s' "${failed[@]}")"
echo "All parts passed."
