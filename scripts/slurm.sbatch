#!/bin/bash
# Trains under Slurm, and requeues the job until the run has finished. Edit the #SBATCH lines for your cluster, then run this in
# the checkout:
#   sbatch scripts/slurm.sbatch [OPTIONS OF src/train.py]
#
# Without options it trains an example. The job saves a checkpoint and requeues itself two minutes before its time limit and
# when it is preempted. It then resumes from that checkpoint. `scancel` ends it permanently.
#SBATCH --job-name=pushreduce
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=8
#SBATCH --cpus-per-task=2
#SBATCH --gpus-per-node=8
#SBATCH --time=04:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --output=slurm-%j.log
#SBATCH --open-mode=append
set -euo pipefail
# Slurm sets SLURM_NTASKS_PER_NODE only with --ntasks-per-node, but always lists the tasks of each host.
for name in SLURM_JOB_ID SLURM_SUBMIT_DIR SLURM_JOB_NODELIST SLURM_TASKS_PER_NODE; do
  [[ $name != SLURM_TASKS_PER_NODE || -z ${SLURM_NTASKS_PER_NODE:-} ]] || continue
  if [ -z "${!name:-}" ]; then
    echo "error: $name is not set, so this is not a Slurm job: submit it with sbatch scripts/slurm.sbatch" >&2
    exit 2
  fi
done

# Prints a line with the slots of each host. In Slurm's list, "4(x2),3" stands for 4, 4 and 3 tasks.
hostfile() {
  local groups group repeats host index=0 tasks=()
  IFS=, read -ra groups <<<"${SLURM_TASKS_PER_NODE:-}"
  for group in "${groups[@]}"; do
    repeats=1
    [[ ! $group =~ x([0-9]+) ]] || repeats=${BASH_REMATCH[1]}
    while ((repeats--)); do tasks+=("${group%%(*}"); done
  done
  for host in $(scontrol show hostnames "$SLURM_JOB_NODELIST"); do
    echo "$host slots=${SLURM_NTASKS_PER_NODE:-${tasks[index]}}"
    index=$((index + 1))
  done
}

cd "$SLURM_SUBMIT_DIR"
# shellcheck source=/dev/null
source .venv/bin/activate
(($#)) || set -- --dataset synthetic --model resnet50 --algorithm lasgd

# A run's settings restore neither the backend nor a Python file, which they must not execute.
UNSTORED='^--(backend=.+|(algorithm|model|dataset)=.+\.py)$'
run_dir='' previous='' unstored=()
for word; do
  [[ $previous != --run[-_]dir ]] || run_dir=$word
  [[ $word != --run[-_]dir=* ]] || run_dir=${word#*=}
  # An option that has its value after "=" does not take the next word.
  [[ $previous == *=* || ! $previous=$word =~ $UNSTORED ]] || unstored+=("$previous=$word")
  [[ ! $word =~ $UNSTORED ]] || unstored+=("$word")
  previous=$word
done
if [ -z "$run_dir" ]; then
  run_dir=runs/slurm-$SLURM_JOB_ID
  set -- "$@" --run-dir "$run_dir"
fi
if ((${SLURM_RESTART_COUNT:-0})) && [ -e "$run_dir/settings.yaml" ] && [[ " $* " != *" --resume "* ]]; then
  # The run directory holds all other settings. A trace cannot be resumed.
  set -- --run-dir "$run_dir" --resume --no-trace "${unstored[@]}"
fi

# The ranks are started by the environment's mpirun, because srun would use the MPI that Slurm was built for. mpirun itself uses
# srun to start one task per host for all of that host's ranks. These variables would limit that task to the CPUs of one rank.
# From Slurm 23.11 on, the last one repeats --cpus-per-task.
unset SLURM_CPUS_PER_TASK SRUN_CPUS_PER_TASK SLURM_TRES_PER_TASK
# Slurm signals only this script, which forwards the signal. The signal interrupts `wait`, so the loop waits again for the checkpoint.
signalled=no
trap 'signalled=yes; kill -TERM "$!" || true' USR1 TERM
pushreduce launch --hostfile <(hostfile) python src/train.py "$@" &
launcher=$!
while
  code=0
  wait "$launcher" || code=$?
  [ $signalled = yes ]
do
  signalled=no
done
# Exit code 143 means that a signal stopped the run after a checkpoint. Preempted Open MPI ranks may instead exit with 0 and
# without a checkpoint. Slurm would treat both jobs as finished. A job that was cancelled, or that Slurm itself requeues, is not
# in the RUNNING state.
job=$(scontrol --oneliner show job "$SLURM_JOB_ID")
if [[ $job == *" JobState=RUNNING "* && ($code == 143 || $job == *" PreemptTime="[0-9]*) ]]; then
  echo "The job is being requeued and will resume automatically"
  scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
