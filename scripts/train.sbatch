#!/usr/bin/env bash
# Trains a model in a Slurm job, which starts again after each time limit until training is complete. After a failure, training
# starts again in the same job, up to RESTARTS times (3 by default). If a node fails, Slurm itself requeues the job.
# Usage: sbatch --nodes N scripts/train.sbatch [options of tutti train]
# Example: sbatch --nodes 2 scripts/train.sbatch --data fashion-mnist --model lenet --epochs 50
# The model is in the folder tutti-runs/job-NUMBER. Set the options below as your cluster needs them, and add others such as
# the account and the partition. SRUN can name options of srun, such as --mpi=pmi2 for MPICH.
#SBATCH --job-name=tutti
#SBATCH --ntasks-per-node=2
#SBATCH --time=04:00:00
#SBATCH --output=%x-%j.out
#SBATCH --open-mode=append
# Slurm sends this signal to the ranks one minute before the time limit. They then stop with a checkpoint.
#SBATCH --signal=USR1@60
#SBATCH --requeue
set -uo pipefail
cd "${SLURM_SUBMIT_DIR:?submit this file with sbatch}" || exit
tutti=${TUTTI_BUILD:-build}/tutti
[ -x "$tutti" ] || tutti=$(command -v tutti) || { echo "no program tutti found; set TUTTI_BUILD to its directory" >&2; exit 2; }
run=tutti-runs/job-$SLURM_JOB_ID previous=''
for argument; do
  if [ "$previous" = --output-dir ] || [[ $argument == --output-dir=* ]]; then run=${argument#--output-dir=}; fi
  previous=$argument
done
read -ra srun <<<"${SRUN:---mpi=pmix}"
for ((restart = 0; ; ++restart)); do
  # The last --resume counts. One among the options only says where the run begins.
  own=()
  if [ -e "$run/checkpoint.tutti" ]; then own=(--resume "$run"); fi
  # After the loss of a rank, the others get a minute to save the model.
  srun --kill-on-bad-exit=0 --wait=60 "${srun[@]}" "$tutti" train --resume "$run" --output-dir "$run" "$@" "${own[@]}"
  status=$?
  case $status in
    75) scontrol requeue "$SLURM_JOB_ID"; exit $status ;;  # stopped by a signal
    0|2|3) exit $status ;;  # complete, or it would fail again
  esac
  if [ $restart -ge "${RESTARTS:-3}" ]; then echo "training has failed with status $status, and no restart is left" >&2; exit $status; fi
  echo "training has failed with status $status; restart $((restart + 1)) of ${RESTARTS:-3}" >&2
done
