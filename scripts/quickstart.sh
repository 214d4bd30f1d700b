#!/usr/bin/env bash
# Sets up the environment if necessary, then trains with LASGD on 4 local ranks. The data set is scikit-learn's digits,
# which needs no download. Training takes less than a minute.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck source=scripts/environment.sh
source "$root/scripts/environment.sh"

"$root/scripts/setup.sh"
enter_environment "$root/.venv"
cd "$root"
run=runs/quickstart-$(date +%Y%m%d-%H%M%S)
mpirun -np 4 python src/train.py --run-dir "$run"
echo
echo "Run directory:  $root/$run"
echo "Plot:           $root/$run/curves.png"
echo "TensorBoard:    source .venv/bin/activate && tensorboard --logdir $run/tensorboard"
