#!/usr/bin/env bash
# Measures scaling in a Slurm job. Submit it from the root of the project.
# Usage: sbatch --nodes N scripts/scaling/job.sbatch [options of scripts/scaling/run]
# Example: sbatch --nodes 4 scripts/scaling/job.sbatch --launcher-args --mpi=pmix
# If the time limit or scancel ends the job, submit it again: finished measurements are not repeated.
# The variable CSV names the file of the results.
# Set the options below as your cluster needs them, and add others such as the account and the partition.
#SBATCH --job-name=tutti-scaling
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
#SBATCH --time=01:00:00
#SBATCH --output=%x-%j.out
# Slurm sends this signal to the script one minute before the time limit. It then stops all ranks, and
# no incomplete row is written.
#SBATCH --signal=B:USR1@60
set -euo pipefail
# Slurm runs a copy of this file in another folder.
cd "${SLURM_SUBMIT_DIR:?submit this file with sbatch}"
exec scripts/scaling/run --output "${CSV:-scaling.csv}" "$@"
