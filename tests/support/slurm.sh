# Starts and stops a real Slurm for a test, with services and files of its own. Source this file. It needs root.
# shellcheck shell=bash

# start_slurm FOLDER HOST…: starts Slurm with these nodes, the first of which also has the controller.
# The caller defines the function `on_host HOST COMMAND…`, and `address_of HOST`.
start_slurm() {
  slurm=$1 controller=$2
  shift
  local host
  mkdir -p "$slurm/state" "$slurm/log" "$slurm/munge/private"
  head -c 1024 /dev/urandom >"$slurm/munge/private/key"
  chown -R munge: "$slurm/munge"
  chmod 700 "$slurm/munge/private"
  chmod 400 "$slurm/munge/private/key"
  runuser -u munge -- munged --key-file "$slurm/munge/private/key" --socket "$slurm/munge/socket" --pid-file "$slurm/munge/pid" \
    --log-file "$slurm/munge/private/log" --seed-file "$slurm/munge/private/seed" || return
  export SLURM_CONF=$slurm/slurm.conf
  cat >"$SLURM_CONF" <<TEXT
ClusterName=test
SlurmctldHost=$controller($(address_of "$controller"))
SlurmctldPort=$((20000 + $$ % 10000))
SlurmdPort=$((30001 + $$ % 10000))
SlurmUser=root
AuthInfo=socket=$slurm/munge/socket
StateSaveLocation=$slurm/state
SlurmdSpoolDir=$slurm/spool-%n
TmpFS=$slurm/spool-%n
SlurmctldPidFile=$slurm/slurmctld.pid
SlurmdPidFile=$slurm/slurmd-%n.pid
SlurmctldLogFile=$slurm/log/slurmctld
SlurmdLogFile=$slurm/log/slurmd-%n
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
PartitionName=all Nodes=ALL Default=YES
TEXT
  for host in "$@"; do echo "NodeName=$host NodeAddr=$(address_of "$host") CPUs=4"; done >>"$SLURM_CONF"
  on_host "$controller" slurmctld -f "$SLURM_CONF" || return
  for host in "$@"; do mkdir "$slurm/spool-$host" && on_host "$host" slurmd -f "$SLURM_CONF" -N "$host" || return; done
  for _ in {1..100}; do
    if [ "$(on_host "$controller" timeout 5 sinfo -h -N -o %T 2>/dev/null | grep -cx idle)" = $# ]; then return; fi
    sleep 0.2
  done
  return 1
}

# on_simulated_host HOST COMMAND…: runs a command on one of the hosts in the folder TUTTI_TEST_HOSTS.
# Unlike the script `on` of network.py, this keeps /sys, in which slurmd looks for control groups.
on_simulated_host() {
  # shellcheck disable=SC2016  # expanded inside
  nsenter --net="$TUTTI_TEST_HOSTS/net-$1" unshare --uts --mount \
    sh -c 'hostname "$0"; mount --bind "$TUTTI_TEST_HOSTS/hosts-$0" /etc/hosts; mount -t tmpfs tmpfs /dev/shm; exec "$@"' "$@"
}

stop_slurm() {
  local file
  on_host "$controller" timeout 10 scancel --user=root 2>/dev/null
  for _ in {1..100}; do [ -n "$(on_host "$controller" timeout 5 squeue -h 2>/dev/null)" ] || break; sleep 0.1; done
  for file in "$slurm"/*.pid "$slurm/munge/pid"; do
    if [ -s "$file" ]; then kill "$(cat "$file")"; fi
  done
  sleep 0.5
}
