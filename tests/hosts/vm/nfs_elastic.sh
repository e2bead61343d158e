# shellcheck shell=bash
# A second member joins an elastic run, and then the first one is killed.
# shellcheck source=tests/hosts/vm/nfs.sh
source /test/nfs.sh
test ! -e /nfs/h2/run  # h2 now remembers that there is no such folder
train h1 --elastic --stragglers 1s --checkpoint-interval 20 &
await grep -qs ^training h1.log
train h2 --elastic --stragglers 1s --checkpoint-interval 20 &
await grep -qs joined h1.log
kill_processes_of h1
wait $!
