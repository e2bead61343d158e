#!/usr/bin/env bash
# Simulates hosts by network namespaces. Each has its own network, host name and shared memory, and a bridge with a limited
# rate connects them.
# Usage: hosts.sh up N RATE | rate N RATE | run N SLOTS COMMAND… | sent I | down
# RATE has the format of tc, such as 1gbit or 100mbit. The script needs root, iproute2 and Open MPI.
# The addresses 10.78.0.I exist only inside the namespaces. The names of these begin with TUTTI_TEST_HOSTS, or else tutti-h.
# Different names allow two tests at the same time.
set -euo pipefail
self=$(readlink -f "$0")
prefix=${TUTTI_TEST_HOSTS:-tutti-h}
case "${1:-}" in
up)
  n=$2 rate=$3
  ip netns add "${prefix}sw"
  ip -n "${prefix}sw" link add br0 type bridge
  ip -n "${prefix}sw" link set br0 up
  for i in $(seq "$n"); do
    ip netns add "$prefix$i"
    ip link add v0 netns "$prefix$i" type veth peer name "p$i" netns "${prefix}sw"
    ip -n "${prefix}sw" link set "p$i" master br0 up
    ip -n "$prefix$i" addr add "10.78.0.$i/24" dev v0
    ip -n "$prefix$i" link set v0 up
    ip -n "$prefix$i" link set lo up
    ip netns exec "$prefix$i" tc qdisc add dev v0 root tbf rate "$rate" burst 128kb latency 50ms
    mkdir -p "/etc/netns/$prefix$i"
    { echo "127.0.0.1 localhost"; for j in $(seq "$n"); do echo "10.78.0.$j $prefix$j"; done; } >"/etc/netns/$prefix$i/hosts"
  done ;;
rate) for i in $(seq "$2"); do ip netns exec "$prefix$i" tc qdisc change dev v0 root tbf rate "$3" burst 128kb latency 50ms; done ;;
run)
  n=$2 slots=$3
  shift 3
  file=$(mktemp)
  trap 'rm -f "$file"' EXIT
  for i in $(seq "$n"); do echo "$prefix$i slots=$slots"; done >"$file"
  "$self" _enter "${prefix}1" mpirun.openmpi --allow-run-as-root --hostfile "$file" -n $((n * slots)) --map-by slot --bind-to none \
    --mca plm rsh --mca plm_rsh_agent "$self _agent" --mca btl tcp,vader,self --mca btl_tcp_if_include 10.78.0.0/24 \
    --mca oob_tcp_if_include 10.78.0.0/24 --mca mpi_yield_when_idle 1 "$@" ;;
_agent) # Open MPI passes [options] host command…
  shift
  while [[ "$1" == -* ]]; do shift; done
  host=$1
  shift
  exec "$self" _enter "$host" sh -c "$*" ;;
_enter)
  host=$2
  shift 2
  mkdir -p "${TMPDIR:-/tmp}/$host"
  # shellcheck disable=SC2016  # expanded inside
  exec ip netns exec "$host" unshare --uts --mount env TMPDIR="${TMPDIR:-/tmp}/$host" \
    sh -c 'hostname "$0"; mount -t tmpfs tmpfs /dev/shm; exec "$@"' "$host" "$@" ;;
sent) ip netns exec "$prefix$2" cat /sys/class/net/v0/statistics/tx_bytes ;;
down)
  for name in $(ip netns list | awk '{print $1}' | grep -E "^$prefix([0-9]+|sw)\$"); do ip netns del "$name"; done
  rm -rf "${TMPDIR:-/tmp}"/"$prefix"[0-9]* /etc/netns/"$prefix"[0-9]* ;;
*)
  sed -n '4,5p' "$self" >&2
  exit 2 ;;
esac
