#!/usr/bin/env bash
# Kills a random rank of many training runs, at random moments between the start and the usual end.
# The runs use all synchronization methods and 2 to 5 ranks: on one host, behind emulated links, and on several hosts.
#   - Each job must end within 30 s, and leave no process and no temporary file.
#   - With `mpirun --enable-recovery`, the launcher lets the other ranks live. They must name the lost rank within 5 s.
#   - The run must then continue from its last checkpoint. If the kill was before the first one, it starts again.
# The method `registry` is left out: it needs a server, and tests/registry loses clients and servers.
# Usage: kills.sh TUTTI COUNT SEED [FIRST]
# All choices depend only on SEED and the number of the kill. FIRST is the first number, to repeat a kill.
set -u
if [ $# -lt 3 ]; then sed -n '8,9p' "$0" >&2; exit 2; fi
tutti=$(readlink -f "$1") count=$2 seed=$3 first=${4:-1}
here=$(dirname "$(readlink -f "$0")")
mapfile -t methods < <("$tutti" train --list-sync | sed -n 's/^\([a-z][a-z-]*\) .*/\1/p' | grep -vx registry)
if [ ${#methods[@]} = 0 ]; then echo "'$tutti train --list-sync' prints no methods"; exit 1; fi
places=("one host" "emulated links")
work=$(mktemp -d)
steps=400 failed=0
declare -A usual table

# processes: prints the IDs of all processes of the current job, which have inherited this variable.
processes() { grep -lazx "TUTTI_TEST_KILLS=$work" /proc/[0-9]*/environ 2>/dev/null | tr -dc '0-9\n'; }

# names: prints the state and name of each of these processes.
names() { ps -o stat=,comm= -p "$(processes | paste -sd,)" | paste -sd,; }

end_processes() { for id in $(processes); do kill -KILL "$id" 2>/dev/null; done; }

clean_up() {
  end_processes
  if [ ${#places[@]} = 3 ]; then "$here/hosts.sh" down; fi
  rm -rf "$work"
}
trap clean_up EXIT

now() { echo $((${EPOCHREALTIME//[!0-9]/} / 1000)); }  # in milliseconds

# pick NAME N: prints a number below N that depends on the seed, the number of the kill and the name.
pick() { echo $((0x$(md5sum <<<"$seed $number $1" | head -c 8) % $2)); }

# start OPTIONS…: starts a run and sets `job`. Each rank writes its process ID and its errors to files.
start() {
  local launch=("$here/../../scripts/run-mpi" "$ranks") link='' slots=$((ranks > 2 ? 2 : 1))
  if [ "$place" = "emulated links" ]; then link=1gbit,100us; fi
  if [ "$place" = "several hosts" ]; then
    launch=("$here/hosts.sh" run "$(((ranks + slots - 1) / slots))" "$slots" -n "$ranks")
  fi
  # Without --quiet, Open MPI's warning about a lost connection can crash mpirun; see hosts_test.sh.
  if [ "$recovery" = yes ]; then launch+=(--enable-recovery --quiet); fi
  rm -rf "$work/ranks" "$work/tmp"
  mkdir "$work/ranks" "$work/tmp"
  : >"$work/log"  # at once, since other functions search it
  # shellcheck disable=SC2016  # expanded on each rank
  launch+=(sh -c 'echo $$ >"$0/$OMPI_COMM_WORLD_RANK.pid"; exec "$@" 2>"$0/$OMPI_COMM_WORLD_RANK.errors"' "$work/ranks")
  launch+=("$tutti" train --sync "$method" --checkpoint-interval 10 --output-dir "$work/run" "$@")
  # Open MPI itself leaves files if the whole job is killed, so they are also in the temporary folder.
  TUTTI_TEST_KILLS=$work TUTTI_EMULATE_LINK=$link TMPDIR=$work/tmp OMPI_MCA_btl_vader_backing_directory=$work/tmp \
    "${launch[@]}" >"$work/log" 2>&1 </dev/null &
  job=$!
}

# start_slowly: starts a run of about a second, and waits until the victim may be killed. Sets `started`.
# With --enable-recovery, Open MPI itself hangs if a rank is lost in MPI_Init. So the wait is longer then.
start_slowly() {
  rm -rf "$work/run"
  start --steps $steps --stragglers 2ms
  while kill -0 "$job" 2>/dev/null; do
    if [ $recovery = yes ]; then grep -q '^training' "$work/log" && break; fi
    if [ $recovery = no ]; then [ -s "$work/ranks/$victim.pid" ] && break; fi
    sleep 0.03
  done
  started=$(now)
}

# ends_within SECONDS: waits for the end of the job, and fails after this time.
ends_within() {
  local limit=$(($(now) + 1000 * $1))
  while kill -0 "$job" 2>/dev/null; do
    [ "$(now)" -lt $limit ] || return 1
    sleep 0.1
  done
}

# kill_victim: kills the victim at a random moment before the usual end of the run. Sets `moment`.
# If a run ends earlier than usual, starts another one and kills earlier. Fails if a run fails before the kill.
kill_victim() {
  local kind="$place $recovery" delay id
  moment="not killed yet"
  if [ -z "${usual[$kind]:-}" ]; then
    start_slowly
    wait "$job" || return
    usual[$kind]=$(($(now) - started))
  fi
  for ((delay = usual[$kind] * $(pick moment 1000) / 1000; ; delay = delay * 3 / 4)); do
    start_slowly
    sleep "$((delay / 1000)).$(printf %03d $((delay % 1000)))"
    id=$(cat "$work/ranks/$victim.pid")
    moment="killed after $(($(now) - started)) ms"
    if processes | grep -qx "$id" && kill -KILL "$id" 2>/dev/null; then return 0; fi
    wait "$job" || return
  done
}

# add COLUMN: adds 1 to a column of the summary.
add() { table[$method $1]=$((${table[$method $1]:-0} + 1)); }

# complain COLUMN TEXT: reports a failure of this kill with the last error of each rank, and says once how to repeat it.
complain() {
  if [ $right = yes ]; then
    echo "FAILED: kill $number: --sync $method, $ranks ranks, $place, --enable-recovery: $recovery," \
      "rank $victim $moment"
    echo "  to repeat: $0 $tutti 1 $seed $number"
  fi
  right=no
  add "$1"
  echo "  $2"
  tail -qn 1 "$work"/ranks/*.errors | cut -c 1-300 | sed 's/^/  > /'
}

# check_names: complains about ranks that live and have not named the victim, and about errors that do not name it.
check_names() {
  local rank running named=0 others=()
  running=$(processes)
  for ((rank = 0; rank < ranks; ++rank)); do
    if [ $rank = "$victim" ]; then continue; fi
    if grep -qE "rank $victim([^0-9]|$)" "$work/ranks/$rank.errors"; then
      named=$((named + 1))
    elif grep -q '^tutti: error' "$work/ranks/$rank.errors" || grep -qxFf "$work/ranks/$rank.pid" <<<"$running"; then
      others+=("$rank")
    fi
  done
  if [ ${#others[@]} -gt 0 ]; then
    complain unnamed "rank ${others[*]} did not name rank $victim within 5 s"
  elif [ $named = 0 ]; then
    complain unnamed "no rank named rank $victim"
  fi
}

# check_end: checks how the job ends after the kill.
check_end() {
  local status
  ends_within 5
  # After the summary, the lost rank is not needed any more.
  if [ "$recovery" = yes ] && ! grep -q '^test accuracy' "$work/log"; then check_names; fi
  if ! ends_within 25; then
    complain hung "the job still runs 30 s after the kill: $(names)"
    end_processes
  fi
  { wait "$job"; } 2>/dev/null  # without a message of bash that the job was killed
  status=$?
  # With --enable-recovery, the status of mpirun is always 0.
  if [ $recovery = no ] && [ $status = 0 ] && ! grep -q '^test accuracy' "$work/log"; then
    complain status "the job ended with status 0"
  fi
  for _ in {1..20}; do
    [ -n "$(processes)" ] || return
    sleep 0.1
  done
  complain left "processes are left: $(names)"
  end_processes
}

# check_resume: checks that the next run continues and completes, and that no temporary file is left then.
check_resume() {
  local options=(--steps $((steps + 20))) left
  if [ -e "$work/run/checkpoint.tutti" ]; then options+=(--resume "$work/run/checkpoint.tutti"); else add early; fi
  start "${options[@]}"
  ends_within 60 || end_processes
  { wait "$job"; } 2>/dev/null || complain lost "the next run failed, or took more than 60 s: train ${options[*]}"
  left=$(find /dev/shm "$work/tmp" "$work/run" ! -type d -newer "$work/begin" -name '*tutti*' ! -name 'checkpoint*.tutti')
  if [ -n "$left" ]; then complain left "files are left: $left"; fi
}

if [ "$(id -u)" = 0 ] && command -v ip tc >/dev/null; then
  "$here/hosts.sh" down 2>/dev/null
  if "$here/hosts.sh" up 3 1gbit 2>/dev/null; then places+=("several hosts"); else "$here/hosts.sh" down; fi
fi
if [ ${#places[@]} = 2 ]; then echo "without several hosts: these need root, iproute2 and network namespaces"; fi
for ((number = first; number < first + count; ++number)); do
  method=${methods[number % ${#methods[@]}]}
  ranks=$((2 + $(pick ranks 4)))
  victim=$(pick victim $ranks)
  place=${places[$(pick place ${#places[@]})]}
  recovery=yes right=yes
  if [ "$(pick recovery 3)" = 0 ]; then recovery=no; fi
  touch "$work/begin"
  add kills
  if kill_victim; then
    check_end
    check_resume
  else
    complain lost "a run failed before the kill"
  fi
  if [ $right = no ]; then failed=$((failed + 1)); fi
done

# Columns: kills; kills before the first checkpoint; and failures, of which a kill may have several.
columns=(kills early unnamed hung status left lost)
printf '%-16s' method
printf '%9s' "${columns[@]}"
for method in "${methods[@]}"; do
  [ -n "${table[$method kills]:-}" ] || continue
  printf '\n%-16s' "$method"
  for column in "${columns[@]}"; do printf '%9s' "${table[$method $column]:-0}"; done
done
printf '\n%s of %s kills failed\n' $failed "$count"
[ $failed = 0 ]
