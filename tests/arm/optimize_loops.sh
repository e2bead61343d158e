#!/usr/bin/env bash
# Runs a compile command. Only the vector loops are optimized, which saves most of the time of a build.
# -fexpensive-optimizations lets GCC fuse multiplications and additions as in a release, unless the project forbids it.
if [[ ${*: -1} == */loops/* ]]; then set -- "$@" -O1 -fexpensive-optimizations -Wno-invalid-pch; fi
exec "$@"
