#!/usr/bin/env bash
# Tests the script tests/gpu/run. Without a GPU it must end with a message. With simulated devices it must complete, and
# report a failed step in its results.
# Usage: run_test.sh FOLDER TUTTI_WITH_FAKES
# FOLDER contains the gpu_* programs, each also with simulated devices.
set -uo pipefail
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
failed=0
complain() { echo "FAILED: $1"; failed=1; }

mkdir "$work/bin" "$work/programs"
stub() { printf '#!/bin/sh\n%s\n' "$2" >"$work/bin/$1"; chmod +x "$work/bin/$1"; }
ln -s "$2" "$work/programs/tutti"
for program in gpu_selftest gpu_kernels gpu_collectives; do ln -s "$1/${program}_with_fake_devices" "$work/programs/$program"; done

stub nvidia-smi 'exit 9'
output=$(PATH="$work/bin:$PATH" "$here/run" --results "$work/none" 2>&1)
if [ $? != 2 ] || [[ "$output" != *"no GPU here"* ]] || [ -e "$work/none" ]; then complain "without a GPU: $output"; fi
if ! nvidia-smi >/dev/null 2>&1; then
  for program in "$1/gpu_kernels" "$1/gpu_selftest" "$1/gpu_collectives"; do
    output=$("$program" 2>&1)
    if [ $? != 2 ] || [[ "$output" != "no device: "* ]]; then complain "$program without a GPU: $output"; fi
  done
fi

output=$(TUTTI_TEST_DEVICES=shared "$here/../../scripts/run-mpi" 2 "$work/programs/gpu_collectives" 1K 1 2>&1) && complain "passed without NCCL"
[[ "$output" == *"NCCL is used: FAILED"* ]] || complain "without NCCL: $output"

stub nvidia-smi 'echo "Fake, 1.2, 9.0"; echo "Fake, 1.2, 9.0"'
# This replacement of compute-sanitizer reports a race although there is none.
stub compute-sanitizer 'case "$*" in "--tool memcheck --error-exitcode 1 /"*"/gpu_selftest cuda "*) exit 0;; esac; echo planted; exit 1'
cp "$here/RESULTS.md" "$work/results"
output=$(PATH="$work/bin:$PATH" "$here/run" --programs "$work/programs" --results "$work/results" --small 2>&1)
[ $? = 1 ] || complain "the exit status is not 1, although a step failed"
for line in "^## 20.*: 2 x Fake, 1.2, 9.0$" "something FAILED$" "^\| racecheck \| .* FAILED" "^    planted$" "^\| pytorch \| \| not done" \
  "^\| int8 encode \| 5.02 \|" "^\| topk of 1 % \| 16.00 \|" "^NCCL .* one rank, allreduce: .* us$" "^ +[0-9]+ cases in .*: all good$" \
  "^2 ranks on 1 nodes; rank 0: device 0, NCCL 2.99.0$" "^3 ranks .* messages from pinned host memory" "^- so is ncclAllReduce: passed$" \
  "^\| 65536( \| [0-9]+\.[0-9]+){5} \|$" \
  "^\| "{selftest,memcheck,collectives,collectives-by-messages,bench-bf16,kills,train{,-canonical,-int8}-accuracy}" \| .* passed"; do
  grep -qE -- "$line" "$work/results" || complain "not in the results: $line"
done
[ "$(grep -c FAILED "$work/results")" = 2 ] || complain "another step failed"
if grep -q "None so far" "$work/results"; then complain "the results say that there are none"; fi
if [ $failed != 0 ]; then printf '%s\n----\n' "$output"; cat "$work/results"; fi
exit $failed
