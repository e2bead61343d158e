#include "base/variables.hpp"

#include <array>

namespace tutti::base {
namespace {

constexpr auto collective_variables = std::to_array<VariableInfo>({
    {"TUTTI_ORDER", "levels; any for GPU buffers",
     "The reduction order of floating-point sums. With 'levels', a sum is deterministic for a given "
     "placement of ranks on nodes. With 'canonical', a sum depends only on the number of ranks. With 'any', "
     "tutti uses the fastest order."},
    {"TUTTI_ALGORITHM", "selected for each call",
     "Forces an allreduce algorithm for buffers in host memory: ring, tree, halving_doubling, "
     "recursive_doubling, direct or one_shot. The value can also be a backend, such as mpi for the allreduce "
     "of the MPI library."},
    {"TUTTI_SITE", "no sites",
     "The name of this node's site, which is a group of nodes behind a shared uplink. Set the variable on "
     "all ranks or on none."},
    {"TUTTI_SHM", "on", "With off, the ranks of a node do not communicate through shared memory.",
     ValueKind::flag},
    {"TUTTI_SHM_LIMIT", "the available memory",
     "The size of the largest block of shared memory that tutti may allocate, such as 4G.",
     ValueKind::number},
    {"TUTTI_TUNING_FILE", "the profile in the cache directory, if there is one",
     "The path of a tuning profile that 'tutti tune' has written. With off, no profile is used.",
     ValueKind::path},
    {"TUTTI_TUNE", "selected automatically",
     "Overrides internal sizes, as in segment=256K:in-flight=4. 'segment' is the size of the pieces in which "
     "a large buffer is sent, and 'in-flight' is the number of pieces that travel at a time. 'message' "
     "limits the size of a message between nodes, and 'chunk' is the size of the pieces that are copied "
     "through shared memory."},
    {"OMP_NUM_THREADS", "the rank's share of the node's processors",
     "The number of threads with which a rank compresses and merges in host memory while the program waits "
     "for it. It is limited by the processors to which the rank is bound, and by the CPU quota of its "
     "control "
     "group. Results do not depend on it."},
});

constexpr auto network_variables = std::to_array<VariableInfo>({
    {"TUTTI_INTERFACE", "the network that MPI uses, or the route to MASTER_ADDR",
     "The network interface or subnet for tutti's TCP connections, such as eth1 or 10.1.0.0/16. From a list "
     "with commas, each node takes the first entry that it has."},
    {"GLOO_SOCKET_IFNAME", "not set",
     "Selects the interface of a job without MPI, if TUTTI_INTERFACE is not set."},
    {"TUTTI_PORTS", "any free ports",
     "The range of TCP ports on which the ranks listen, such as 29501-29600.", ValueKind::number},
    {"TUTTI_ADDRESS", "the address of the interface",
     "The host name or IP address at which other nodes reach this node. Set it behind NAT, or in a container "
     "with published ports."},
    {"TUTTI_CONNECTIONS", "about 8 per node; 16 per pair of ranks on a high-latency link",
     "The number of parallel TCP connections between two ranks, from 1 to 64.", ValueKind::number},
    {"TUTTI_TCP", "on",
     "With on, a job under MPI may send data between nodes over tutti's own TCP connections, unless MPI is "
     "faster. With off, the job sends that data through MPI.",
     ValueKind::flag},
    {"TUTTI_MPI", "on",
     "With off, a job that mpirun or srun has started does not use MPI, and connects by TCP. Under mpirun on "
     "several nodes, you must then set MASTER_ADDR.",
     ValueKind::flag},
    {"TUTTI_SECRET_FILE", "~/.config/tutti/secret, unless the launcher or a private store admits the ranks",
     "The path of a file with a secret. Only processes that have the same secret can join the job, and their "
     "connections use TLS. With off, the job has no secret, and may admit anybody who can reach it.",
     ValueKind::path},
    {"TUTTI_ENCRYPT", "on with TUTTI_SECRET_FILE; with the default secret, on if a node has a public address",
     "With off, the secret only authenticates the ranks, and the data is sent unencrypted. With on, the data "
     "is encrypted under every launcher, with the default secret unless TUTTI_SECRET_FILE names another.",
     ValueKind::flag},
});

constexpr auto timeout_variables = std::to_array<VariableInfo>({
    {"TUTTI_TIMEOUT", "no limit; 300 in elastic runs, and while a job without MPI starts",
     "The number of seconds after which a waiting collective fails. For the exchanges of a training run, "
     "only time without any progress counts.",
     ValueKind::number},
    {"TUTTI_HOST_TIMEOUT", "120; 20 in elastic runs",
     "The number of seconds for which a node may be unreachable before it counts as failed, from 1 to 800.",
     ValueKind::number},
});

constexpr auto gpu_variables = std::to_array<VariableInfo>({
    {"TUTTI_NCCL", "auto",
     "With auto, tutti does not use NCCL between nodes whose latency is above 1 ms. With on, the latency "
     "does not matter, and NCCL gets more time to start. With off, tutti never uses NCCL.",
     ValueKind::flag},
    {"TUTTI_CUDA_AWARE", "off",
     "With on, tutti gives GPU memory to MPI, which can deadlock beside NCCL. With auto, it does so if the "
     "library claims to be CUDA-aware.",
     ValueKind::flag},
});

constexpr auto preload_variables = std::to_array<VariableInfo>({
    {"TUTTI_PRELOAD", "on", "With off, the library for unchanged MPI programs passes all calls to MPI.",
     ValueKind::flag},
    {"TUTTI_PRELOAD_REPORT", "off",
     "With on, rank 0 prints in MPI_Finalize how many of its calls that library has taken over, and why it "
     "has passed the others to MPI.",
     ValueKind::flag},
});

constexpr auto diagnostic_variables = std::to_array<VariableInfo>({
    {"TUTTI_LOG_LEVEL", "warning",
     "The amount of logging: error, warning or info. With info, rank 0 also prints the transport, the "
     "measured link and each newly selected algorithm."},
    {"TUTTI_TRACE", "off",
     "The path of a file to which tutti writes a timeline of all ranks, for 'tutti report' or Perfetto.",
     ValueKind::path},
    {"TUTTI_EMULATE_LINK", "no emulation",
     "Slows communication down as if each rank were a node behind the given link. The value is a bandwidth "
     "and an optional one-way latency, such as 100mbit,1ms.",
     ValueKind::number},
});

constexpr auto file_variables = std::to_array<VariableInfo>({
    {"TUTTI_DATA_DIR", "the directories of Debian's packages",
     "The directory in which 'tutti train' looks for the subdirectories fashion-mnist and fortunes.",
     ValueKind::path},
    {"XDG_CONFIG_HOME", "~/.config",
     "The parent of the directory with the default secret, $XDG_CONFIG_HOME/tutti/secret."},
    {"XDG_CACHE_HOME", "~/.cache",
     "The parent of tutti's cache directory, $XDG_CACHE_HOME/tutti. The cache holds tuning profiles, and the "
     "Python environments that scripts/setup installs."},
});

constexpr auto launcher_variables = std::to_array<VariableInfo>({
    {"RANK", "set by torchrun", "The number of this process, from 0 to WORLD_SIZE - 1."},
    {"WORLD_SIZE", "set by torchrun", "The number of processes in the job."},
    {"MASTER_ADDR", "set by torchrun", "The host name or IP address of the node of rank 0."},
    {"MASTER_PORT", "set by torchrun", "The TCP port on that node at which the ranks meet."},
    {"TUTTI_ALONE", "off",
     "With on, a program ignores the variables of its launcher, and runs as a job of its own. Set it for a "
     "program that one rank starts.",
     ValueKind::flag},
});

constexpr auto etcd_variables = std::to_array<VariableInfo>({
    {"ETCDCTL_USER", "no login",
     "The login for the etcd server of an elastic run, as NAME or NAME:PASSWORD. A login in the address of "
     "the store takes precedence."},
    {"ETCDCTL_PASSWORD", "empty", "The password, if the login contains none."},
    {"ETCDCTL_CACERT", "SSL_CERT_FILE, or the system's certificates",
     "The file with the CA certificate that verifies an etcds:// server."},
    {"ETCDCTL_CERT", "none", "The file with the client certificate for an etcds:// server."},
    {"ETCDCTL_KEY", "none", "The file with the private key of the client certificate."},
});

constexpr auto script_variables = std::to_array<VariableInfo>({
    {"TUTTI_BUILD", "build",
     "The build directory that scripts/run-mpi, the Slurm job scripts and the benchmark scripts use.",
     ValueKind::of_script},
    {"TUTTI_DEMO_RANKS", "4", "The number of ranks on which scripts/demo trains.", ValueKind::of_script},
    {"MPIRUN", "the mpirun that CMake has found", "The launcher that scripts/run-mpi calls."},
    {"SRUN", "--mpi=pmix", "The options that scripts/train.sbatch passes to srun."},
    {"RESTARTS", "3", "How many times scripts/train.sbatch restarts the training after a failure."},
    {"CSV", "scaling.csv", "The file to which scripts/scaling/job.sbatch writes its measurements."},
});

constexpr auto all_variable_groups = std::to_array<VariableGroup>({
    {"Collectives", collective_variables},
    {"Network", network_variables},
    {"Timeouts", timeout_variables},
    {"GPUs", gpu_variables},
    {"Unchanged MPI programs", preload_variables},
    {"Diagnostics", diagnostic_variables},
    {"Files", file_variables},
    {"Launcher", launcher_variables},
    {"etcd", etcd_variables},
    {"Scripts", script_variables},
});

}  // namespace

std::span<const VariableGroup> variable_groups() {
  return all_variable_groups;
}

}  // namespace tutti::base
