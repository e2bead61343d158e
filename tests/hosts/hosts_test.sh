#!/usr/bin/env bash
# Tests tutti on several hosts, simulated by network namespaces. Results must be right, replicas must be equal, and the
# network interfaces must count the expected bytes.
# The test is skipped (exit status 77) if namespaces cannot be created. Usage: hosts_test.sh TUTTI MPI_FAULTS
set -uo pipefail
tutti=$(readlink -f "$1")
faults=$(readlink -f "$2")
here=$(dirname "$(readlink -f "$0")")
hosts=$here/hosts.sh
if [ "$(id -u)" != 0 ] || ! command -v ip tc nft mpirun.openmpi >/dev/null; then
  echo "needs root, iproute2 and Open MPI"
  exit 77
fi
"$hosts" down 2>/dev/null
"$hosts" up 3 1gbit 2>/dev/null || { "$hosts" down; echo "network namespaces cannot be made here"; exit 77; }
trap '"$hosts" down' EXIT
failed=0

sent() { local sum=0 i; for i in $(seq "$1"); do sum=$((sum + $("$hosts" sent "$i"))); done; echo $sum; }

# crosses HOSTS SLOTS BYTES FACTOR: fails unless each host sends between FACTOR and FACTOR + 7 percent of BYTES
# in an allreduce.
crosses() {
  local n=$1 slots=$2 bytes=$3 factor=$4 calls=8 totals=() output each counted
  # The second run makes more calls, out of place and in place. Other traffic is the same in both.
  for count in $calls $((2 * calls)); do
    totals+=("$(sent "$n")")
    output=$(timeout 60 "$hosts" run "$n" "$slots" "$tutti" bench -b "$bytes" -e "$bytes" -n "$count" -w 1 -c 1 --format csv 2>&1)
  done
  totals+=("$(sent "$n")")
  counted=$(timeout 60 "$hosts" run "$n" "$slots" "$tutti" bench -b "$bytes" -e "$bytes" -n 1 -w 0 -c 0 --format json 2>&1 |
    sed -n 's/.*"sent_bytes": \([0-9]*\).*/\1/p')
  each=$(((totals[2] - 2 * totals[1] + totals[0]) / n / (2 * calls)))
  echo "$n hosts x $slots ranks, $bytes bytes: bytes sent by each host in a call: $each, at least $((bytes * factor / 100))"
  grep -q "^$bytes,.*,0,[0-9.]*,,,,0,$" <<<"$output" || { echo "wrong or no result: $output"; failed=1; }
  [ "${counted:-0}" = $((bytes * 2 * (n - 1))) ] ||
    { echo "tutti counted ${counted:-no} sent bytes, expected $((bytes * 2 * (n - 1)))"; failed=1; }
  [ $((each * 100)) -ge $((bytes * factor)) ] || { echo "too few bytes were sent over the network"; failed=1; }
  [ $((each * 100)) -le $((bytes * factor * 107 / 100)) ] || { echo "too many bytes were sent over the network"; failed=1; }
}

crosses 2 1 4194304 100
crosses 3 1 4194304 133
crosses 2 2 8388608 100

# told HOSTS SLOTS CASE RIGHT [OPTION…]: runs a case of mpi_faults, in which RIGHT ranks must find all right.
told() {
  local n=$1 slots=$2 case=$3 right=$4 output
  shift 4
  output=$(timeout 40 "$hosts" run "$n" "$slots" "$@" "$faults" "$case" 2>&1)
  [ "$(grep -c '^rank [0-9]*: right$' <<<"$output")" = "$right" ] ||
    { echo "$n hosts x $slots ranks, $case: expected $right ranks to be right: $output"; failed=1; }
}

for case in roots counts uneven outlive; do told 2 2 $case 4; done
told 3 1 roots 3
# With several ranks on a host, mpirun itself does not end after such a death.
# --quiet turns off Open MPI's warning about the lost connection. Two threads of mpirun 4.1 race for such a warning from
# a rank on its own host, and mpirun sometimes crashes before it has printed the output of the ranks.
told 3 1 killed 2 --enable-recovery --quiet

# connection EXPECTED [OPTION…]: fails unless the log of a run on 2 hosts contains this text.
connection() {
  local output
  output=$(timeout 40 "$hosts" run 2 1 -x TUTTI_LOG_LEVEL=info "${@:2}" "$tutti" bench -b 4 -e 4 -n 10 2>&1)
  if ! grep -q "$1" <<<"$output" || ! grep -q "Out of bounds values : 0 OK" <<<"$output"; then
    echo "connections between hosts: expected '$1': $output"
    failed=1
  fi
}
connection "by MPI, and .* by TCP"
# Behind a firewall, MPI sends all messages.
ip netns exec tutti-h1 nft 'table inet firewall { chain in { type filter hook input priority 0; tcp dport 29500 reject; }; }'
connection "cannot connect the ranks by TCP, on rank 1:.*TUTTI_PORTS" -x TUTTI_PORTS=29500
ip netns exec tutti-h1 nft delete table inet firewall

work=$(mktemp -d)
cd "$work" || exit 1
output=$(timeout 60 "$hosts" run 3 2 "$tutti" train --steps 60 --output-dir "" 2>&1)
grep -q "bit-identical on 6 ranks" <<<"$output" || { echo "training over hosts failed: $output"; failed=1; }

# The same without MPI, with the variables that torchrun sets.
for i in 1 2 3; do
  # shellcheck disable=SC2016  # expanded inside
  timeout 60 "$hosts" _enter "tutti-h$i" env WORLD_SIZE=6 MASTER_ADDR=10.78.0.1 MASTER_PORT=29500 bash -c '
    for rank in $(($1 * 2 - 2)) $(($1 * 2 - 1)); do RANK=$rank "$0" train --steps 60 --output-dir "" & done; wait' "$tutti" "$i" >"host$i" 2>&1 &
done
wait
grep -qF "$(grep bit-identical <<<"$output")" host1 || { echo "other results without MPI: $(cat host1 host2 host3)"; failed=1; }

# stop FOLDER: asks one rank of the run with this output folder to stop.
stop() { kill -TERM "$(ps -eo pid=,comm=,args= | awk -v run="$1" '$2 == "tutti" && index($0, run) { rank = $1 } END { print rank }')"; }

# A signal to one rank stops all hosts. No rank exits before the checkpoint is written, and the launcher returns status 75.
"$hosts" run 3 2 "$tutti" train --stragglers 20ms --output-dir "$work/run" >log 2>&1 &
job=$!
for _ in {1..100}; do grep -q '^training ' log && break; sleep 0.1; done
stop "$work/run"
wait $job
status=$?
if [ $status != 75 ] || ! grep -q "tutti: stopped by SIGTERM .*--resume $work/run/" log || ! [ -s run/checkpoint.tutti ]; then
  echo "a stopped run on several hosts: expected status 75 and a checkpoint, found status $status: $(cat log)"
  failed=1
fi

# When the network becomes slower, --layout auto compares the layouts again, and training goes on.
lines() { grep -c "$1" auto/journal.jsonl 2>/dev/null || [ -f auto/journal.jsonl ] || echo 0; }
"$hosts" run 2 1 "$tutti" train --model 512,512 --global-batch-size 16 --steps 1000000 --layout auto:again=20 --output-dir "$work/auto" >log 2>&1 &
job=$!
for _ in {1..200}; do [ "$(lines layout_duration)" -ge 1 ] && break; sleep 0.1; done
"$hosts" rate 2 20mbit
for _ in {1..300}; do [ "$(lines layout_choice)" -ge 2 ] && break; sleep 0.1; done
stop "$work/auto"
wait $job
status=$?
grep layout_ auto/journal.jsonl
if [ $status != 75 ] || [ "$(lines layout_choice)" -lt 2 ] || ! [ -s auto/checkpoint.tutti ]; then
  echo "a slower network: expected a second choice of the layout and a checkpoint, found status $status: $(cat log)"
  failed=1
fi
"$hosts" rate 3 1gbit
cd / && rm -rf "$work"
# Docker gives its network the same address on every host, so MPI connects to the wrong one and hangs.
for i in 1 2; do
  ip -n "tutti-h$i" link add docker0 type bridge
  ip -n "tutti-h$i" addr add 172.17.0.1/16 dev docker0
  ip -n "tutti-h$i" link set docker0 up
done
output=$(HOSTS_NETWORKS=10.78.0.0/24,172.17.0.0/16 timeout 30 "$hosts" run 2 1 -x TUTTI_TIMEOUT=2 "$tutti" train --steps 1 --output-dir "" 2>&1)
status=$?
if [ $status = 0 ] || [ $status = 124 ] || ! grep -q "btl_tcp_if_include .* docker0 172.17.0.1/16" <<<"$output"; then
  echo "hosts that cannot reach each other: expected an error with advice, found status $status: $output"
  failed=1
fi
[ $failed = 0 ] && echo "hosts: all passed"
exit $failed
