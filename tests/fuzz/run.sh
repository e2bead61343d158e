#!/usr/bin/env bash
# Builds the preset fuzz, and runs each of its programs. The input of a finding stays in build-fuzz/.
# Usage: tests/fuzz/run.sh SECONDS
set -euo pipefail
seconds=$1
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
scripts/setup --fuzz --check || exit 77
scripts/build fuzz
failed=0
for program in build-fuzz/tests/fuzz/fuzz_*; do
  name=$(basename "$program")
  log=build-fuzz/$name.log
  status=0
  "$program" -max_total_time="$seconds" -print_funcs=0 -artifact_prefix="build-fuzz/$name-" >"$log" 2>&1 || status=$?
  if [ $status = 0 ]; then
    echo "$name: $(grep DONE "$log")"
  elif grep 'needs a network namespace' "$log"; then
    echo "$name: skipped"
  else
    echo "$name: failed"
    tail -n 100 "$log"
    failed=1
  fi
done
exit $failed
