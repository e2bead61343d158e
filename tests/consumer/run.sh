#!/usr/bin/env bash
# Tests the installed library. Builds another project with it, through CMake and through pkg-config, and runs both programs
# on two ranks.
# Usage: run.sh BUILD SOURCE WORK LAUNCH…
set -euo pipefail
build=$1 source=$2 work=$3
shift 3
fail() { echo "consumer: FAILED: $*" >&2; exit 1; }
rm -rf "$work"
mkdir -p "$work"
if [ -e "$build/tutti" ]; then
  # The targets that scripts/demo builds include the library, which the example in README.md needs.
  read -r -a targets <<<"$(sed -n 's/^targets=(\([^)]*\)).*/\1/p' "$source/scripts/demo")"
  ninja -C "$build" -t commands "${targets[@]}" >"$work/demo.log"
  grep -q -e '-o libtutti\.so' "$work/demo.log" || fail "scripts/demo does not build libtutti.so: ${targets[*]}"
fi
cmake --install "$build" --prefix "$work/first" >"$work/install.log"
mv "$work/first" "$work/installed"  # the installed folder can be moved
cmake -S "$source/tests/consumer/project" -B "$work/build" -G Ninja -DCMAKE_BUILD_TYPE=Release -DCMAKE_PREFIX_PATH="$work/installed" \
  -DEXAMPLE="$source/examples/cpp/allreduce.cpp" >"$work/configure.log"
cmake --build "$work/build"
"$@" "$work/build/stranger" | tee "$work/cmake.txt"
grep -q 'average over 2 ranks: 0.5' "$work/cmake.txt" || fail "the program built with find_package printed something else"

pc=$(find "$work/installed" -name tutti.pc)
[ -n "$pc" ] || fail "no tutti.pc was installed"
export PKG_CONFIG_PATH
PKG_CONFIG_PATH=$(dirname "$pc")
read -r -a flags <<<"$(pkg-config --cflags --libs tutti)"
"${CXX:-g++}" -std=c++20 "$source/examples/cpp/allreduce.cpp" "${flags[@]}" -Wl,-rpath,"$(pkg-config --variable=libdir tutti)" \
  -o "$work/by-pkg-config"
"$@" "$work/by-pkg-config" | tee "$work/pkg-config.txt"
grep -q 'average over 2 ranks: 0.5' "$work/pkg-config.txt" || fail "the program built with pkg-config printed something else"

# Every method that needs no built-in model trains the example, and its neutral setting gives the result of bsp.
"${CXX:-g++}" -std=c++20 "$source/examples/cpp/synchronizer.cpp" "${flags[@]}" -Wl,-rpath,"$(pkg-config --variable=libdir tutti)" -o "$work/fit"
launch=("$@")
fits_like() {
  local expected method
  expected=$("${launch[@]}" "$work/fit" "$1")
  [[ "$expected" =~ ^w\[0\]\ =\ (0\.9|1\.0) ]] || fail "$1 has printed '$expected'"
  for method in "${@:2}"; do
    [ "$("${launch[@]}" "$work/fit" "$method")" = "$expected" ] || fail "$method has not given the result of $1"
  done
}
for reference in bsp bsp:payload=parameters; do
  [ -e "$work/installed/bin/tutti" ] || { fits_like "$reference"; continue; }  # only the library was built
  read -r -a settings < <(PYTHONPATH=$source/tests/support TUTTI_BUILD=$work/installed/bin \
    python3 -B -c "import jobs; print(*jobs.neutral_settings('$reference', 2))")
  [ ${#settings[@]} -gt 1 ] || fail "tutti train --list-sync names no method that equals $reference"
  fits_like "$reference" "${settings[@]}"
done

# A codec outside the library works with each kind of exchange.
"${CXX:-g++}" -std=c++20 "$source/examples/cpp/own_codec.cpp" "${flags[@]}" -Wl,-rpath,"$(pkg-config --variable=libdir tutti)" -o "$work/own_codec"
for method in bsp local:period=8:fragments=2 async; do
  [[ "$("$@" "$work/own_codec" "$method")" == "largest error: 0.0"* ]] || fail "the example of a codec has not converged with $method"
done

# The same program runs with another MPI library. On one host, it does without a missing module.
modules=$(dirname "$(find "$work/installed" -name 'libtutti-mpi-*.so' -print -quit)")
if [ -e "$modules/libtutti-mpi-mpich.so" ] && command -v mpiexec.mpich >/dev/null; then
  timeout 60 mpiexec.mpich -n 2 "$work/by-pkg-config" | tee "$work/mpich.txt"
  grep -q 'average over 2 ranks: 0.5' "$work/mpich.txt" || fail "the program started by MPICH printed something else"
  mv "$modules/libtutti-mpi-mpich.so" "$work/"
  [[ "$(timeout 60 mpiexec.mpich -n 2 "$work/by-pkg-config")" == *'average over 2 ranks: 0.5'* ]] || fail "the program needs the module for MPICH"
  mv "$work/libtutti-mpi-mpich.so" "$modules/"
fi

for page in "$work"/installed/share/doc/tutti/{,docs/,docs/*/}*.md; do
  # shellcheck disable=SC2016  # the backticks of Markdown
  for link in $(sed '/^```/,/^```/d' "$page" | grep -oP '\]\(\K[^)#: ]+(?=[)#])' || true); do
    [ -e "$(dirname "$page")/$link" ] || fail "the installed $page links to $link, which is not installed"
  done
done

version=$(pkg-config --modversion tutti)
if [ -e "$build/tutti" ]; then
  installed=$("$work/installed/bin/tutti" --version)
  [ "$installed" = "tutti $version" ] || fail "the installed program says '$installed', tutti.pc says $version"
  [ -f "$work/installed/share/tutti/examples/cpp/allreduce.cpp" ] || fail "the examples were not installed"
  [[ "$(MPIRUN='echo' "$work/installed/bin/run-mpi" 2 program)" == *"2 program" ]] || fail "the installed run-mpi does not start a launcher"
  echo '{"event":"epoch","epoch":1,"step":9,"train_loss":1,"test_loss":1,"seconds":1,"steps":9,"communication_fraction":0}' >"$work/metrics.jsonl"
  "$work/installed/bin/tutti" report "$work/metrics.jsonl" --output "$work/report.html" || fail "the installed program writes no report"
fi

# The example with libtorch is a project of its own.
if [ -e "$build/examples/libtorch/digits" ]; then
  cmake -S "$work/installed/share/tutti/examples/libtorch" -B "$work/libtorch" -G Ninja -DCMAKE_PREFIX_PATH="$work/installed" \
    -DPython_EXECUTABLE="$(sed -n 's/^_Python_EXECUTABLE:INTERNAL=//p' "$build/CMakeCache.txt")" >"$work/libtorch.log"
fi

# Public headers must not include MPI, except the one that is for it, and the library must export only its public interface.
headers=$(find "$work/installed/include" -name '*.hpp')
[ "$(wc -l <<<"$headers")" -ge 7 ] || fail "only these headers were installed: $headers"
if grep --exclude=tutti_mpi.h -rnE '#include *[<"](mpi|hwy|Eigen|cuda|nccl|fmt)' "$work/installed/include"; then fail "a public header needs another library"; fi
library=$(find "$work/installed" -name libtutti.so)
exported=$(nm -DC --defined-only "$library" | grep -E ' [TDB] ' || true)
grep -q 'tutti::Communicator::barrier' <<<"$exported" || fail "barrier is not exported"
leaked=$(grep -vE ' [TDB] (tutti::[A-Za-z_0-9]+(::|\(|\[abi:)|_init$|_fini$)' <<<"$exported" || true)
inner=$(grep -E ' tutti::(base|simd|schedule|transport|collectives|codecs|compressed_allreduce|reducer|sync|synchronizer|registry|model|data|train)::' <<<"$exported" || true)
[ -z "$leaked$inner" ] || fail "exported by accident:"$'\n'"$leaked"$'\n'"$inner"

# The library contains collectives, reducer and synchronizer, and nothing of the trainer.
symbols=$(nm -C --defined-only "$library")
grep -q ' tutti::collectives::' <<<"$symbols" || fail "$library has no symbol table to look into"
trainer=$(grep -E ' tutti::(model|data|train)::' <<<"$symbols" | head -n 5 || true)
[ -z "$trainer" ] || fail "$library contains parts of the trainer:"$'\n'"$trainer"

# Programs must start without a CUDA driver and without NCCL, so neither may be linked.
for file in "$library" "$work"/installed/bin/*; do
  [ -e "$file" ] || continue
  if readelf -d "$file" | grep -E 'NEEDED.*(libcuda|libcudart|libnccl)'; then fail "$file links a CUDA library"; fi
done

echo "consumer: all passed"
