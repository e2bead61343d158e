#!/usr/bin/env bash
# Compiles a CUDA file, and writes what ptxas reports about each kernel to REPORT. Warnings are also printed.
# Each PTX file is a path that ends in ARCHITECTURE/NAME.ptx, and receives the PTX for that architecture.
# Usage: nvcc.sh REPORT PTX… -- NVCC ARGUMENTS…
set -euo pipefail
report=$1
shift
ptx_files=()
while [ "$1" != -- ]; do ptx_files+=("$1"); shift; done
shift

intermediates=$(mktemp -d)
trap 'rm -rf "$intermediates"' EXIT
if ! "$@" --keep --keep-dir "$intermediates" 2> "$report"; then
  cat "$report" >&2
  rm -f "$report"
  exit 1
fi
grep -vE '^(ptxas info|    [0-9]+ bytes stack frame)' "$report" >&2 || true

# The names of nvcc's intermediate files depend on the number of architectures, so they are selected by content.
for ptx in "${ptx_files[@]}"; do
  folder=$(dirname "$ptx")
  mkdir -p "$folder"
  cp "$(grep -l "^\.target sm_${folder##*/}\b" "$intermediates"/*.ptx)" "$ptx"
done
