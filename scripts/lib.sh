# Defines what the other scripts share: the folders of the project, and the options that mpirun needs on this machine.
# shellcheck shell=bash
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
build=${TUTTI_BUILD:-$root/build}
jobs=$(nproc 2>/dev/null || echo 2)

die() { echo "$(basename "$0"): $*" >&2; exit 1; }

# timed COMMAND…: runs a command, and prints its time.
timed() { local TIMEFORMAT="== $*: %0R s; CPU time: %0U s user, %0S s system"; time "$@"; }

# cached BUILD VARIABLE: prints the value that a variable of CMake has in a build directory, if any.
cached() { sed -n "s/^$2:[A-Z]*=//p" "$1/CMakeCache.txt" 2>/dev/null || true; }

# mpi_launch N: sets the array `launch` to the command that starts N ranks.
# Open MPI 4 and 5 need additional options, for example if the user is root or there are more ranks than cores.
mpi_launch() {
  local ranks=$1 mpirun=${MPIRUN:-} version
  if [ -z "$mpirun" ]; then
    # The build always works with the launcher that CMake has found. Without a build, the first one in PATH is used.
    mpirun=$(cached "$build" MPIEXEC_EXECUTABLE)
    [ -n "$mpirun" ] && [ -x "$mpirun" ] || mpirun=$(command -v mpirun || command -v mpiexec || true)
  fi
  [ -n "$mpirun" ] || die "no mpirun found; scripts/setup installs one"
  version=$("$mpirun" --version 2>&1 | head -n 3)
  launch=("$mpirun" -n "$ranks")
  case "$version" in
    *"Open MPI"*|*OpenRTE*|*prterun*)
      [ "$(id -u)" = 0 ] && launch+=(--allow-run-as-root)
      if [[ "$version" =~ (Open\ MPI\)|Open\ MPI|OpenRTE)\)?\ +5 || "$version" == *prterun* ]]; then
        launch+=(--map-by :oversubscribe --mca mpi_yield_when_idle 1)
      else
        # run_job lets mpirun write its own messages to another descriptor, which the ranks do not have.
        launch+=(--oversubscribe --mca mpi_yield_when_idle 1 -x OPAL_OUTPUT_STDERR_FD=2)
      fi
      if [ "$ranks" -gt "$jobs" ]; then launch+=(--bind-to none); fi ;;
    *) : ;;  # MPICH and Intel MPI start any number of ranks without further options
  esac
}

# A script that starts jobs calls catch_signals first, and run_job for each job. Then only this script decides which signals reach
# the job, whoever signals the terminal, the process group or all processes of a batch job.
# The first signal is passed on as SIGUSR1, on which `tutti train` writes a checkpoint and stops. `received` is its name.
received='' job=''
catch_signals() {
  local signal
  for signal in INT TERM HUP USR1 USR2 XCPU; do
    # shellcheck disable=SC2064  # the name is needed now
    trap "on_signal $signal" $signal
  done
  trap pause_job TSTP
  trap : PIPE  # a closed terminal or pipe must not end this script before the job
}

# now: sets `now` to the hundredths of a second since the machine has started.
now() { read -r now _ </proc/uptime; now=$((10#${now/./})); }

on_signal() {
  now
  if [ -z "$received" ]; then
    received_at=$now  # first, since the next signal can interrupt this function
    received=$1
    [ -z "$job" ] || stop_job
  elif [[ "$1" =~ ^(INT|TERM)$ ]] && [ $((now - received_at)) -ge 20 ] && [ -n "$job" ]; then
    say "SIG$1: a second signal, so all ranks are ended."
    end_job "$job" "$interrupts" 2>/dev/null
  fi
  # `timeout` sends the same signal twice in a row: to this process, and to its group.
  now
  received_at=$now
}

# Asks the job to stop.
stop_job() {
  say "SIG$received: all ranks are asked to save their state and to stop. A second Ctrl-C or SIGTERM ends them at once."
  # mpirun loses a signal that it receives before it has started processes.
  for _ in {1..50}; do ! pgrep -P "$job" >/dev/null 2>&1 || break; sleep 0.1; done
  kill -USR1 "$job" 2>/dev/null || true
}

say() { echo "${0##*/}: $*" >&2 || true; }  # without another process, which the signal could end

# end_job JOB COUNT: ends a job at once. For this, mpirun of Open MPI needs one SIGINT, and other launchers need two.
end_job() {
  kill -INT "$1" || true
  if [ "$2" != 1 ]; then sleep 0.3; kill -INT "$1" || true; return; fi
  for _ in {1..200}; do hurry "$1" || break; sleep 0.01; done
}

# hurry JOB: when Open MPI 4 ends a job, mpirun sleeps before SIGTERM and again before SIGKILL, even if no rank is left. Each signal
# that it handles takes up to a second off this sleep, and SIGCHLD has no other effect.
hurry() { kill -CHLD "$1" 2>/dev/null; }

# sleeps_in_vain JOB: whether mpirun is in that sleep, although no rank would use the time. It starts no process, since it runs beside
# the ranks.
sleeps_in_vain() {
  local function=''
  read -r function <"/proc/$1/wchan"
  [[ $function == *nanosleep* ]] && [ -e "/proc/$1/task/$1/children" ] && ! may_be_saving "$1"
}

# may_be_saving PROCESS: whether one of its descendants blocks or catches SIGTERM, as a program does that wants to save its state.
may_be_saving() {
  local file child children name value
  for file in /proc/"$1"/task/*/children; do
    read -ra children <"$file"
    for child in "${children[@]}"; do
      while read -r name value _; do
        case $name in
          State:) [ "$value" != Z ] || break ;;
          SigBlk:|SigCgt:) if ((16#$value & 1 << 14)); then return 0; fi ;;
        esac
      done <"/proc/$child/status"
      if may_be_saving "$child"; then return 0; fi
    done
  done
  return 1
}

# Ctrl-Z pauses the job and this script, until `fg` or `bg`.
pause_job() {
  [ -z "$job" ] || kill -TSTP "$job" 2>/dev/null || true
  kill -STOP $$
  [ -z "$job" ] || kill -CONT "$job" 2>/dev/null || true
}

# Filters the messages of Open MPI's mpirun, each of which is between two lines of 74 dashes. It removes those that call a job with
# exit status 75 aborted, and the general one that precedes every message about an exit status. Reports of MPI_Abort are also written
# to the file $1.
filter_messages() {
  exec sed -u -e '/^-\{74\}$/ { :more; N; /\n-\{74\}$/! b more; /\nPrimary job  terminated\|\n  Exit code: *75\n/d }' \
    -e "/MPI_ABORT was invoked/w $1"
}

# watch_job JOB COUNT ABORTS: runs until it reads a line, and hurries Open MPI if nobody needs its delay. If this script is killed, which
# closes standard input, it stops the job, and ends it by force after a minute.
# After an abort, mpirun waits for ever for the daemon of a host that is gone. So it is killed once the others have had their time.
watch_job() {
  local pause=0.2 deadline=''
  while :; do
    if [ -z "$deadline" ] && [ -s "$3" ]; then deadline=$((SECONDS + 4 * ${OMPI_MCA_odls_base_sigkill_timeout:-1} + 10)); fi
    if [ -n "$deadline" ] && [ $SECONDS -ge "$deadline" ]; then kill -KILL -- "-$1"; fi
    read -r -t $pause && return
    [ $? -gt 128 ] || break  # the input has ended
    pause=0.2
    if [ "$2" = 1 ] && sleeps_in_vain "$1"; then hurry "$1"; pause=0.02; fi
  done
  kill -USR1 "$1" || return
  for _ in {1..600}; do
    sleep 0.1
    kill -0 "$1" || return
    if [ "$2" = 1 ] && sleeps_in_vain "$1"; then hurry "$1"; fi
  done
  end_job "$1" "$2"
  sleep 5
  kill -KILL "$1"
}

# memory_kills: prints how many processes the kernel has ended for lack of memory: in the control group of this script, and on this machine.
# The paths follow $1, so that tests can replace them.
memory_kills() {
  local counters=("$1/proc/vmstat") group
  group=$(sed -n 's/^0:://p' "$1/proc/self/cgroup" 2>/dev/null || true)
  counters+=("$1/sys/fs/cgroup$group/memory.events")
  group=$(sed -n 's/^[0-9]*:\([^:]*,\)\{0,1\}memory\(,[^:]*\)\{0,1\}://p' "$1/proc/self/cgroup" 2>/dev/null || true)
  counters+=("$1/sys/fs/cgroup/memory$group/memory.oom_control")
  { cat "${counters[@]}" 2>/dev/null || true; } | awk '$1 == "oom_kill" { sum += $2 } END { print sum + 0 }'
}

# run_job COMMAND…: runs a command in a session of its own, and returns its exit status.
run_job() {
  local status=0 alive messages filter shield=() kills aborts
  if [ -n "$received" ]; then return 75; fi
  kills=$(memory_kills "")
  aborts=$(mktemp)
  exec {messages}> >(filter_messages "$aborts" >&2)
  filter=$!
  interrupts=2
  if [[ " $* " == *" OPAL_OUTPUT_STDERR_FD=2 "* ]]; then
    interrupts=1
    shield=(env OPAL_OUTPUT_STDERR_FD="$messages")
    # Slurm sends SIGTERM to every process of a batch job, and mpirun would kill the ranks two seconds later.
    if env --block-signal=TERM true 2>/dev/null; then shield=(env --block-signal=TERM "${shield[@]:1}"); fi
  fi
  setsid "${shield[@]}" "$@" <&0 &
  job=$!
  [ -z "$received" ] || stop_job
  exec {alive}> >(exec {messages}>&- >/dev/null 2>&1; export -f end_job hurry sleeps_in_vain may_be_saving watch_job
                   exec setsid bash -c 'watch_job "$@"' watch_job $job $interrupts "$aborts")
  exec {messages}>&-
  # `wait` also returns when a signal arrives, so it is repeated until the job has ended.
  while wait $job || status=$?; kill -0 $job 2>/dev/null; do status=0; done
  job=''
  echo >&"$alive"
  exec {alive}>&-
  # A program that the job has left behind may keep the descriptor open, so this does not wait for the filter for long.
  for _ in {1..20}; do kill -0 "$filter" 2>/dev/null || break; sleep 0.05; done
  rm -f "$aborts"
  if [ $status != 0 ] && [ "$(memory_kills "")" -gt "$kills" ]; then
    say "the kernel has ended a process for lack of memory. Use fewer ranks on a node, or a higher limit; tutti info shows it."
  fi
  if [ $status = 138 ] && [ -n "$received" ]; then  # 128 + SIGUSR1
    say "the program has ended at once. It had just started, or it cannot save its state on SIGUSR1."
    status=75
  fi
  return $status
}
