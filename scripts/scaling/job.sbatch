#!/usr/bin/env bash
# Measures scaling in a Slurm job. Submit it from the root of the project, or anywhere if tutti is installed.
# Usage: sbatch --nodes N --ntasks-per-node RANKS scripts/scaling/job.sbatch [options of scripts/scaling/run]
# Example: sbatch --nodes 4 scripts/scaling/job.sbatch --launcher-args --mpi=pmix
# If the time limit or scancel ends the job, submit it again: finished measurements are not repeated. On other nodes, add --any-hosts.
# The variable CSV names the file of the results.
# Set the options below as your cluster needs them, and add others such as the account and the partition.
#SBATCH --job-name=tutti-scaling
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
#SBATCH --time=01:00:00
#SBATCH --output=%x-%j.out
# The run goes on without a node that fails.
#SBATCH --no-kill
# Slurm sends this signal to the script one minute before the time limit. It then stops all ranks, and
# no incomplete row is written.
#SBATCH --signal=B:USR1@60
set -euo pipefail
# Slurm runs a copy of this file in another folder.
cd "${SLURM_SUBMIT_DIR:?submit this file with sbatch}"
run=scripts/scaling/run
[ -x $run ] || run=tutti-scaling
exec $run --output "${CSV:-scaling.csv}" "$@"
