#include "session/warnings.hpp"

#include <algorithm>
#include <atomic>
#include <filesystem>
#include <set>
#include <string>

#include "base/host.hpp"
#include "base/options.hpp"
#include "base/wait.hpp"
#include "collectives/progress_engine.hpp"
#include "net/ports.hpp"
#include "session/world.hpp"
#include "tutti/launcher.hpp"

namespace tutti {
namespace {

/// Whether all processors that this process may use are hardware threads of the same core.
bool is_bound_to_one_core() {
  const base::ProcessorMask mask = base::usable_processor_mask();
  std::set<std::string> cores;
  for (std::size_t i = 0; i < mask.size() * 64 && cores.size() < 2; ++i) {
    if ((mask[i / 64] >> (i % 64) & 1U) == 0) continue;
    const std::string siblings =
        net::read_attribute(fmt::format("/sys/devices/system/cpu/cpu{}/topology/thread_siblings_list", i));
    cores.insert(siblings.empty() ? std::to_string(i) : siblings);
  }
  return cores.size() == 1;
}

/// Returns the launcher option that binds each rank to `cores` cores, for use in warnings.
std::string option_for_cores(unsigned cores) {
  switch (find_launcher().kind) {
    case Launcher::Kind::slurm: return fmt::format("srun --cpus-per-task {}", cores);
    case Launcher::Kind::mpich: return fmt::format("mpiexec -bind-to core:{}", cores);
    case Launcher::Kind::open_mpi:
    case Launcher::Kind::pmix: return fmt::format("mpirun --map-by slot:PE={} or --bind-to none", cores);
    default: return "more cores, which an outer launcher may have withheld (mpirun: --bind-to none)";
  }
}

/// Returns the name of an active device for RDMA, such as "mlx5_0", or "". Slingshot is listed as CXI.
std::string active_fabric() {
  namespace fs = std::filesystem;
  if (const fs::path port = net::active_rdma_port(); !port.empty())
    return port.parent_path().parent_path().filename();
  std::error_code absent;
  const fs::directory_iterator slingshot("/sys/class/cxi", absent);
  return slingshot == fs::directory_iterator() ? "" : slingshot->path().filename().string();
}

/// Says how this job would get RDMA, for use in warnings.
const char* way_to_fabric(const bootstrap::Job& job) {
  // Debian's Open MPI turns UCX and libfabric off in its configuration file.
  if (job.library().starts_with("Open MPI"))
    return "give mpirun --mca pml ucx (for libfabric: --mca pml cm --mca mtl ofi)";
  if (job.uses_mpi()) return "select the device with UCX_NET_DEVICES or FI_PROVIDER";
  const Launcher launcher = find_launcher();
  if (launcher.offers_mpi) return "form a group of all ranks of the job first";
  if (launcher.kind == Launcher::Kind::slurm)
    return "start the job with srun --mpi=pmix (or --mpi=pmi2 for MPICH)";
  return "start the job with mpirun";
}

std::string thread_level_text(const bootstrap::Job& job, std::string_view consequence) {
  return fmt::format("MPI runs at thread level {}, so {}; {}", name_of(job.thread_level()), consequence,
                     job.initialized_here()
                         ? "use an MPI library that supports MPI_THREAD_MULTIPLE"
                         : "initialize it with MPI_Init_thread and MPI_THREAD_MULTIPLE (mpi4py does "
                           "by default), or let tutti initialize it");
}

}  // namespace

void warn_of_lost_groups(const bootstrap::Job& job, const SessionOptions& options, const base::Log& log) {
  if (job.uses_mpi() && job.size() > 1 && options.shares_mpi && job.group_key() == 0)
    log(base::Level::warning, "{}",
        thread_level_text(job, "process groups cannot use it, and send by TCP instead"));
}

std::function<void()> warning_of_no_overlap(const bootstrap::Job& job, const base::Log& log) {
  if (job.size() == 1 || select_progress(job).first == collectives::ProgressMode::background_thread)
    return {};
  return [log, text = thread_level_text(job, "communication cannot overlap with computation")] {
    static std::atomic<bool> has_warned = false;
    if (!has_warned && !has_warned.exchange(true)) log(base::Level::warning, "{}", text);
  };
}

void warn_of_binding(const bootstrap::Job& job, int compute_threads, const base::Log& log) {
  static std::atomic<bool> has_checked = false;
  if (job.size() == 1 || has_checked.exchange(true)) return;
  const auto threads = static_cast<unsigned>(std::max(compute_threads, 0));
  const auto ranks = static_cast<unsigned>(job.ranks_on_node());
  const unsigned own = base::usable_processors();
  const unsigned together = job.processors_on_node();
  const auto installed = static_cast<unsigned>(base::installed_processors());
  // If the program reports no compute threads, only a multi-node job needs a second core, for its progress
  // thread.
  const bool has_threads = threads > 0 || !job.has_one_node();
  if (threads > own) {
    log(base::Level::warning,
        "this rank computes with {} threads, but is bound to {} processor{}; start it with {}, or set "
        "OMP_NUM_THREADS={}",
        threads, own, own == 1 ? "" : "s", option_for_cores(threads), own);
  } else if (threads > 1 && threads * ranks > together) {
    log(base::Level::warning,
        "the {} ranks of this node compute with {} threads each, but share {} processors; set "
        "OMP_NUM_THREADS={}",
        ranks, threads, together, std::max(1U, together / ranks));
  } else if (has_threads && is_bound_to_one_core() && installed >= 2 * together) {
    log(base::Level::warning,
        "this rank is bound to one core, which its computation and its communication must share, while the "
        "job uses only {} of the node's {} processors; start it with {}",
        together, installed, option_for_cores(installed / together));
  }
}

void warn_of_idle_fabric(const bootstrap::Job& job, const NetworkInfo& network, const base::Log& log) {
  static std::atomic<bool> has_warned = false;
  if (!base::NetworkOptions::from_environment().interface.empty() || network.transport.ends_with("TLS"))
    return;
  const std::string device = active_fabric();
  if (device.empty() || has_warned.exchange(true)) return;
  log(base::Level::warning,
      "messages between nodes use TCP on {}, and the RDMA device {} stays idle; {} to use it through MPI, or "
      "choose a network with TUTTI_INTERFACE",
      network.interface, device, way_to_fabric(job));
}

}  // namespace tutti
