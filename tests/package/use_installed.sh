#!/usr/bin/env bash
# Uses an installed or unpacked package.
# Usage: use_installed.sh PREFIX STEP…
#   examples  builds the C and C++ examples with pkg-config and with CMake, and runs them and the program
#   preload   preloads the library into an MPI program; only this step needs the headers of MPI
set -euxo pipefail
prefix=$(realpath "$1")
: "${2:?name at least one step}"
examples=$prefix/share/tutti/examples
if [ "$prefix" != /usr ]; then  # a real installation must work without any variables
  libraries=$(find "$prefix" -name libtutti.so -printf %h)
  export PATH=$prefix/bin:$PATH CMAKE_PREFIX_PATH=$prefix PKG_CONFIG_PATH=$libraries/pkgconfig LD_LIBRARY_PATH=$libraries
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

step_examples() {
  pkg-config --cflags --libs tutti_c | xargs cc -o c_pkg_config "$examples/c/allreduce.c"
  pkg-config --cflags --libs tutti | xargs c++ -std=c++20 -o cpp_pkg_config "$examples/cpp/allreduce.cpp"
  cat >CMakeLists.txt <<TEXT
cmake_minimum_required(VERSION 4.4)
project(user C CXX)
find_package(tutti $(pkg-config --modversion tutti) EXACT REQUIRED)
add_executable(c_cmake "$examples/c/allreduce.c")
target_link_libraries(c_cmake PRIVATE tutti::c)
add_executable(cpp_cmake "$examples/cpp/allreduce.cpp")
target_link_libraries(cpp_cmake PRIVATE tutti::tutti)
TEXT
  cmake .
  cmake --build .
  for program in {c,cpp}_{pkg_config,cmake}; do
    run-mpi 2 "./$program" | grep -Fx 'average over 2 ranks: 0.5'
  done

  tutti train --ranks 2 --epochs 2 --output-dir run | grep 'bit-identical on 2 ranks'
  tutti report run
  tutti-scaling --ranks 2 --kinds bench --bench "-e 4K" | grep "wrote scaling.html"
}

step_preload() {
  cat >barrier.c <<'TEXT'
#include <mpi.h>
int main(void) { return MPI_Init(0, 0) || MPI_Barrier(MPI_COMM_WORLD) || MPI_Finalize(); }
TEXT
  mpicc barrier.c -o barrier
  run-mpi 2 env LD_PRELOAD=libtutti_preload.so TUTTI_PRELOAD_REPORT=on ./barrier 2>&1 | grep 'MPI_Barrier: 1 taken'
}

for step in "${@:2}"; do "step_$step"; done
