#!/usr/bin/env bash
# Compiles a CUDA file to OBJECT, and writes what ptxas reports about each kernel to OBJECT.ptxas. Warnings are also printed.
# Each PTX file is a path that ends in ARCHITECTURE/NAME.ptx, and receives the PTX for that architecture.
# Usage: nvcc.sh OBJECT PTX… -- [CACHE_LAUNCHER…] NVCC ARGUMENTS…
#
# ccache stores only one output of a compiler. So it runs nvcc through a second call of this script, `nvcc.sh NVCC ARGUMENTS…`,
# whose output is an archive of the object and the PTX.
set -euo pipefail
intermediates=$(mktemp -d)
trap 'rm -rf "$intermediates"' EXIT

if [[ $1 != *.o ]]; then
  "$@" --keep --keep-dir "$intermediates"
  while [ "$1" != -o ]; do shift; done
  mv "$2" "$intermediates/object"
  (cd "$intermediates" && tar -c object ./*.ptx) >"$2"
  exit
fi

object=$1 report=$1.ptxas
shift
ptx_files=()
while [ "$1" != -- ]; do ptx_files+=("$1"); shift; done
shift
if [[ $1 != */compile.sh ]]; then set -- "$0" "$@"; fi
# CCACHE_PREFIX is split at spaces, which the name of this folder may contain.
if ! PATH=$(dirname "$0"):$PATH CCACHE_PREFIX=nvcc.sh "$@" -o "$object.tar" 2>"$report"; then
  cat "$report" >&2
  rm -f "$report"
  exit 1
fi
grep -vE '^(ptxas info|    [0-9]+ bytes stack frame)' "$report" >&2 || true
tar -x -C "$intermediates" <"$object.tar"
rm "$object.tar"
cp "$intermediates/object" "$object"

# The names of nvcc's intermediate files depend on the number of architectures, so they are selected by content.
for ptx in "${ptx_files[@]}"; do
  folder=$(dirname "$ptx")
  mkdir -p "$folder"
  cp "$(grep -l "^\.target sm_${folder##*/}\b" "$intermediates"/*.ptx)" "$ptx"
done
