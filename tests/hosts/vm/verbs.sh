# shellcheck shell=bash
# Runs jobs of Open MPI on two hosts with a software RoCE device.
# shellcheck source=tests/hosts/vm/hosts.sh
source /test/hosts.sh
/modprobe -a crc32_generic dummy rdma_rxe ib_uverbs rdma_ucm
# The driver works only in the first network namespace. So the hosts differ only in their names, and one device loops their packets back.
for host in h1 h2; do mount --bind /proc/1/ns/net /run/netns/$host; done
ip link add fabric mtu 9000 up type dummy
ip address add 10.95.0.1/24 dev fabric
rdma link add rxe0 type rxe netdev fabric
ulimit -l unlimited
export HWLOC_COMPONENTS=-gl,-opencl,-pci HWLOC_PLUGINS_PATH=/none

counters() { cat /sys/class/infiniband/rxe0/ports/1/hw_counters/sent_pkts /sys/class/net/lo/statistics/rx_bytes; }

# Usage: job NAME ARGUMENT…. NAME.counters gets the RDMA packets and the bytes of IP, before and after the job.
job() {
  counters >"$1.counters"
  on h1 mpirun.openmpi --allow-run-as-root --host h1,h2 --bind-to none --mca plm_rsh_agent /test/on --mca mpi_yield_when_idle 1 \
    "${@:2}" </dev/null >"$1.log" 2>&1
  counters >>"$1.counters"
}

# libfabric's default completion queue is too large for this device. UCX 1.13 does not connect over it.
verbs=(--mca pml cm --mca mtl ofi --mca mtl_ofi_provider_include verbs -x FI_VERBS_IFACE=fabric -x FI_PROVIDER=verbs -x FI_UNIVERSE_SIZE=8)
bench=(tutti bench -b 4M -e 4M -n 1 -w 0)
job defaults "${bench[@]}"
job verbs "${verbs[@]}" "${bench[@]}"
job interface "${verbs[@]}" -x TUTTI_INTERFACE=fabric "${bench[@]}"

job kill "${verbs[@]}" --enable-recovery tutti train --model 16 --steps 1000000 --output-dir run &
await grep -qs ^epoch kill.log
for process in $(pgrep -x tutti); do
  if grep -qzx OMPI_COMM_WORLD_RANK=1 "/proc/$process/environ"; then kill -KILL "$process"; fi
done
# mpirun itself may hang after a failure.
while pgrep -x -r R,S,D tutti >/dev/null; do sleep 1; done
await grep -q 'rank 1' kill.log
