# Defines how scripts/demo, scripts/build and scripts/test configure and build. They call these functions in the source folder.
# shellcheck shell=bash
source "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

# The cores that this process may use. nproc would obey the variables of OpenMP, and ignore the CPU quota of a container.
cores=$(env -u OMP_NUM_THREADS -u OMP_THREAD_LIMIT nproc)
read -r quota period < <(cat /sys/fs/cgroup/{cpu.max,cpu/cpu.cfs_{quota,period}_us} 2>/dev/null | xargs)  # versions 2 and 1
if [[ $quota =~ ^[0-9]+$ ]] && ((quota < cores * period)); then
  cores=$(((quota + period - 1) / period))
fi

# configure PRESET [OPTION]…: prints the summary of CMake, or after a failure all its output.
configure() {
  local log
  if ! log=$(cmake --preset "$@" ${TUTTI_TEST_WERROR:+-DTUTTI_WERROR=ON} 2>&1); then
    echo "$log" >&2
    exit 1
  fi
  grep '^-- tutti ' <<<"$log" || true
}

# configure_briefly [OPTION]…: configures build/. Without a GPU, it saves the minutes of nvcc, unless scripts/build has enabled CUDA.
configure_briefly() {
  local cuda
  cuda=$(cached build TUTTI_CUDA)
  if nvidia-smi -L >/dev/null 2>&1; then cuda=AUTO; fi
  configure release -DTUTTI_CUDA="${cuda:-OFF}" "$@" >/dev/null
}

# duration SECONDS
duration() { if [ "$1" -lt 90 ]; then echo "$1 s"; else echo "$((($1 + 30) / 60)) min"; fi; }

# cost_of LINE: prints the relative compile time of a step that Ninja reports. The weights are rough estimates.
cost_of() {
  local object=${1##* }
  case $1 in
    *'Building CUDA object'*) echo 20 ;;
    *'Building CXX object'*/Unity/*) echo $((4 + $(grep -c '^#include' "build/${object%.o}"))) ;;
    *'Building CXX object'*/loops/* | *.gch) echo 5 ;;
    *'Building CXX object'*) echo 1 ;;
    *) echo 0 ;;
  esac
}

# build_briefly TARGET…: builds in build/. Instead of each step, it prints a few estimates of the remaining time, from the speed so far.
build_briefly() {
  local line total=0 finished=0 next_percent=10 percent elapsed begin=$SECONDS
  local -x NINJA_STATUS='step: '
  # With build.ninja itself, a dry run would stop at the check whether that file is up to date.
  echo 'include build.ninja' >build/dry-run.ninja
  while IFS= read -r line; do total=$((total + $(cost_of "$line"))); done < <(cd build && ninja -f dry-run.ninja -n "$@")
  if [ $total != 0 ]; then echo "build: compiling on $cores core$([ "$cores" = 1 ] || echo s)"; fi
  (cd build && ninja -j "$cores" "$@") | while IFS= read -r line; do
    case $line in
      'step: '*) finished=$((finished + $(cost_of "$line"))) ;;
      'ninja: no work to do.') ;;
      *) echo "$line" ;;
    esac
    percent=$((100 * finished / (total + 1))) elapsed=$((SECONDS - begin))
    if ((percent >= next_percent && percent < 95 && elapsed >= 10)); then
      echo "build: $percent % after $(duration $elapsed), about $(duration $((elapsed * (total - finished) / finished))) left"
      next_percent=$((percent + 15))
    fi
  done
}

# print_skipped BUILD_FOLDER: prints the test cases that the latest run of ctest has skipped. ctest itself shows only entries that were
# skipped as a whole, and nothing of the output of one that has passed.
print_skipped() { grep -aE '^(SKIPPED|NOTICE)' "$1/Testing/Temporary/LastTest.log" | sort -u || true; }

# show_help_if_asked ARGUMENT…: prints the comment at the top of the script, and exits.
show_help_if_asked() {
  [[ "${1:-}" = --help || "${1:-}" = -h ]] || return 0
  sed -n '1d; /^#/!q; s/^# \?//p' "$root/scripts/${0##*/}"
  exit
}
