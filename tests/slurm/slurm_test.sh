#!/usr/bin/env bash
# Tests the job scripts under a real Slurm, whose services this test starts for this machine alone: a job that measures scaling,
# and a training job that reaches its time limit, starts again and continues.
# The test is skipped (exit status 77) without Slurm or root. Usage: slurm_test.sh TUTTI SOURCE
set -uo pipefail
tutti=$(readlink -f "$1") source=$2
if [ "$(id -u)" != 0 ] || ! command -v slurmctld slurmd munged sbatch >/dev/null; then
  echo "needs root, and Slurm with munge: scripts/setup --slurm"
  exit 77
fi
work=$(mktemp -d)
chmod 755 "$work"
failed=0

# check TEXT COMMAND…: runs a command that must succeed. TEXT says what it checks.
check() {
  if "${@:2}"; then return; fi
  echo "FAILED: $1"
  tail -n 30 "$work"/*.out "$work"/log/*
  failed=1
}

# shellcheck source=tests/slurm/slurm.sh
source "$source/tests/slurm/slurm.sh"
on_host() { "${@:2}"; }
address_of() { echo 127.0.0.1; }
trap 'stop_slurm; rm -rf "$work"' EXIT
start_slurm "$work" "$(hostname -s)"
check "Slurm starts" test $? = 0
[ $failed = 0 ] || exit 1

cd "$work" || exit 1
ln -s "$source/scripts" scripts
export TUTTI_BUILD OMPI_MCA_btl_base_warn_component_unused=0
TUTTI_BUILD=$(dirname "$tutti")
sbatch --wait --nodes 1 --output scaling.out scripts/scaling/job.sbatch --launcher-args --mpi=pmix --ranks "1 2" --repeats 1 \
  --kinds "bench-strong train-strong" --sizes 4K --bench "-n 3" --train "--model none --steps 40" >/dev/null
check "the job that measures scaling" test $? = 0
check "all its rows" grep -q 'scaling.csv: 4 rows measured' scaling.out

# Slurm counts time limits in minutes, and looks at them every 30 s. So this signal comes within 35 s, and training takes longer.
job=$(sbatch --parsable --time 1 --signal USR1@55 --output train.out scripts/train.sbatch --steps 1900 --stragglers 20ms --model 16)
for _ in {1..400}; do grep -q 'stopped by SIGUSR1' train.out 2>/dev/null && break; sleep 0.1; done
check "the time limit stops training with a checkpoint" test -s "tutti-runs/job-$job/checkpoint.tutti"
# Slurm lets a job wait for two minutes before it starts again, unless told otherwise.
for _ in {1..100}; do squeue -h -o %T | grep -q PENDING && break; sleep 0.1; done
sleep 5  # Slurm still ends the first part, and would take the second one for it
scontrol update "jobid=$job" starttime=now
for _ in {1..600}; do [ "$(grep -c '^metrics ' train.out)" = 2 ] && break; sleep 0.1; done
check "it starts again and completes" grep -q '^steps  *1900$' train.out
check "it has continued" grep -q '^epoch  *[2-9][0-9]/83' train.out
check "both parts have equal replicas" test "$(grep -c 'bit-identical on 2 ranks' train.out)" = 2
[ $failed = 0 ] && echo "all passed"
