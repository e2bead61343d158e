# shellcheck shell=bash
# Exports a folder by NFS 4.2. Each host mounts it with default options at /nfs/HOST, with a cache of its own.
# shellcheck source=tests/hosts/vm/hosts.sh
source /test/hosts.sh
/modprobe -a veth bridge nfsd nfsv4
server=10.94.0.100
ip link add switch up type bridge
ip address add $server/24 dev switch
mkdir -p /export /var/lib/nfs/v4recovery
touch /var/lib/nfs/{etab,rmtab}
mount -t tmpfs export /export
mount -t nfsd nfsd /proc/fs/nfsd
exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 10.94.0.0/24:/export
rpc.mountd -N 2 -N 3
rpc.nfsd -N 3 --grace-time 10 4
for i in 1 2; do
  echo "10.94.0.$i h$i" >>/etc/hosts
  ip link add port-h$i up master switch type veth peer name net0 netns h$i
  printf '%s\n' 'link set lo up' 'link set net0 up' "address add 10.94.0.$i/24 dev net0" | ip -n h$i -batch -
  mkdir -p /nfs/h$i
  on h$i mount -i -t nfs4 -o vers=4.2,addr=$server,clientaddr=10.94.0.$i $server:/ /nfs/h$i
done
touch /nfs/h1/ready  # waits for the end of the server's grace period

# Usage: train HOST OPTION…
train() { on "$1" "cd /nfs/$1 && exec tutti train $(</out/options) --output-dir run ${*:2}" >"/out/$1.log" 2>&1; }
kill_processes_of() { ip netns pids "$1" | xargs kill -KILL; }
