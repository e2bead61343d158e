#!/usr/bin/env bash
# Tests that `tutti tune` writes a tuning profile, that sessions find and use it, and that errors in it are reported.
# Usage: tune.sh PROGRAM LAUNCH…
set -euo pipefail
program=$1
shift
launch=("$@")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unset TUTTI_TUNING_FILE
export XDG_CACHE_HOME=$work/cache HOME=$work TUTTI_LOG_LEVEL=warning
failed=0

# expect STATUS PATTERNS… -- ARGUMENTS…: runs tutti and checks that its output matches every pattern, but none after !.
expect() {
  local wanted=$1 output status=0 patterns=()
  shift
  while [ "$1" != -- ]; do
    patterns+=("$1")
    shift
  done
  shift
  output=$("${launch[@]}" "$program" "$@" 2>&1) || status=$?
  local bad=""
  if [ "$wanted" = zero ] && [ "$status" != 0 ]; then bad="status $status"; fi
  if [ "$wanted" = nonzero ] && [ "$status" = 0 ]; then bad="status 0"; fi
  for pattern in "${patterns[@]}"; do
    if [ "${pattern:0:1}" = '!' ]; then
      ! grep -Eq -- "${pattern:1}" <<<"$output" || bad="there is '${pattern:1}'"
    else
      grep -Eq -- "$pattern" <<<"$output" || bad="no '$pattern'"
    fi
  done
  [ -z "$bad" ] && return
  failed=$((failed + 1))
  printf 'FAILED (%s): tutti %s\n%s\n' "$bad" "$*" "$output"
}

expect zero '^profile +none$' -- info
expect zero '^ +allreduce +256 +[a-z]' '^# profile: .*/cache/tutti/profile-[0-9a-f]{16}\.json \([0-9]+ rules\)$' -- tune -e 4K -f 8 --seconds 0.01
profile=$(echo "$XDG_CACHE_HOME"/tutti/profile-*.json)
expect zero "^profile +$profile, hash [0-9a-f]{16}, [0-9]+ rules$" -- info
expect zero "^selected +[a-z].*: a rule of tuning profile '$profile'" '^this call +predicted [0-9.]+ (us|ms), measured [0-9]' '^limit ' -- explain --bytes 1K
for collective in allreduce reduce_scatter allgather broadcast reduce alltoall; do
  grep -q "\"collective\": \"$collective\"" "$profile" || { failed=$((failed + 1)); echo "FAILED: there are no rules for $collective"; }
done
# New rules for one collective do not remove those for the others.
before=$(grep -c '"collective": "allreduce"' "$profile")
expect zero '^ +broadcast +4096 .* [0-9.]+ +[0-9.]+( \(faster\))?$' "^# MPI's own call is faster in [01] of 1 rows$" '!^ +allreduce ' -- tune --collective broadcast -b 4K -e 4K --seconds 0.01
[ "$(grep -c '"collective": "allreduce"' "$profile")" = "$before" ] || { failed=$((failed + 1)); echo "FAILED: the rules for allreduce are gone"; }
grep -q '"collective": "broadcast"' "$profile" || { failed=$((failed + 1)); echo "FAILED: there are no rules for broadcast"; }
TUTTI_TUNING_FILE=off expect zero '^profile +none$' -- info
# TUTTI_TUNING_FILE also names the file that tune writes. It need not exist, and existing rules do not affect
# the measurement.
TUTTI_TUNING_FILE=$work/named.json expect zero "^# profile: $work/named.json " -- tune -b 4 -e 4 --seconds 0.01
TUTTI_TUNING_FILE=$work/named.json expect zero "^# profile: $work/named.json " -- tune -b 4 -e 4 --seconds 0.01
TUTTI_TUNING_FILE=$work/named.json expect zero "^profile +$work/named.json, hash" -- info

# The profile of another machine is used only if the variable names it. Unknown rules are skipped.
sed -i 's/"machine": ".*"/"machine": "another"/; s/"algorithm": ".*"/"algorithm": "rung"/' "$profile"
expect zero 'warning: .*ignored rule 1: .*rung' 'some ranks are on another one .*: not used' '^profile +none$' -- info
TUTTI_TUNING_FILE=$profile expect zero 'used, because TUTTI_TUNING_FILE names it' "^profile +$profile, hash [0-9a-f]{16}, 0 rules$" -- info
# The format of an older version is a warning that says what to do, and `tutti tune` replaces the file.
sed -i 's/"tutti_profile": 2/"tutti_profile": 1/' "$profile"
expect zero 'warning: .* version 1, but this program reads version 2; run .tutti tune. again; it is not used' '^profile +none$' -- info
expect zero '^tutti tune: .* version 1.*; the file will be replaced' -- tune -b 4 -e 4 --seconds 0.01
expect zero "^profile +$profile, hash [0-9a-f]{16}, [1-9][0-9]* rules$" -- info
# An invalid profile is a warning if it was found automatically, and an error if the variable names it.
echo '{' >"$profile"
expect zero 'warning: .* is not a valid tuning profile: .*; it is not used' -- info
TUTTI_TUNING_FILE=$profile expect nonzero 'error: .* is not a valid tuning profile' '!terminate called' -- info
TUTTI_TUNING_FILE=$work/missing expect nonzero "error: on rank 0: TUTTI_TUNING_FILE='$work/missing': no such file" -- info
# A path that cannot be written is an error before anything is measured, and the message names the option that helps.
expect nonzero 'profile cannot be written: .*/proc/no.*; choose another file with --output' '!allreduce' -- tune --output /proc/no/profile.json
XDG_CACHE_HOME=/proc/no expect nonzero 'profile cannot be written: .*/proc/no.*; choose another file with --output' '!allreduce' -- tune
expect nonzero '--minbytes 4096 must be at least 4 and at most --maxbytes 64' -- tune -b 4K -e 64
expect nonzero "unknown collective 'scan'" -- tune --collective scan
[ "$failed" = 0 ] && echo "all as expected"
exit "$((failed > 0))"
