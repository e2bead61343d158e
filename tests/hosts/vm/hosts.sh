# shellcheck shell=bash
# Creates the hosts h1 and h2 in the virtual machine, without any network.
printf '127.0.0.1 localhost\n' >/etc/hosts
ip link set lo up
for host in h1 h2; do
  ip netns add $host
  mkdir /tmp/$host
  touch /run/$host
  unshare --uts=/run/$host hostname $host
done

# Waits until a command succeeds, and fails if the latest background job ends first.
await() {
  until "$@"; do
    kill -0 $! || return
    sleep 1
  done
}
