# shellcheck shell=bash
# The host of a run loses power, and the run is restarted on another host.
# shellcheck source=tests/hosts/vm/nfs.sh
source /test/nfs.sh
train h1 --resume run --stragglers 1s --checkpoint-interval 2 &
await test -e /export/run/checkpoint.tutti
ip link set port-h1 down
kill_processes_of h1
train h2 --resume run
