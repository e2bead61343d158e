#include "base/inherited_rank.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <span>
#include <vector>

#include "base/options.hpp"
#include "base/process.hpp"

namespace tutti::base {
namespace {

/// The variables in which the processes of two ranks, or of two jobs, differ.
constexpr std::array torch_identity{"RANK", "WORLD_SIZE", "MASTER_PORT", "TORCHELASTIC_RUN_ID"};
constexpr std::array cluster_identity{
    "PMIX_RANK",      "PMIX_NAMESPACE", "PMI_RANK",    "PMI_ID",    "SLURM_PROCID",        "SLURM_STEP_ID",
    "FLUX_TASK_RANK", "FLUX_JOB_ID",    "PALS_RANKID", "PALS_APID", "OMPI_COMM_WORLD_RANK"};

/// Whether a process was started with the values that this one has, and with at least one.
bool has_same_values(const Process& process, std::span<const char* const> names) {
  const std::vector<std::string> entries = process.environment();
  bool has_any = false;
  for (const char* name : names) {
    const auto value = environment(name);
    if (!value) continue;
    if (!std::ranges::contains(entries, fmt::format("{}={}", name, *value))) return false;
    has_any = true;
  }
  return has_any;
}

}  // namespace

InheritedRank find_inherited_rank(const Launcher& launcher) {
  if (!launcher.may_have_peers() || launcher.kind == Launcher::Kind::tutti) return {};
  using Names = std::span<const char* const>;
  const Names names =
      launcher.kind == Launcher::Kind::torchrun ? Names(torch_identity) : Names(cluster_identity);
  InheritedRank found;
  for (Process process = Process::with_id(Process::self().parent);
       !found.is_in_use && !process.is_mpi_launcher() && has_same_values(process, names);
       process = Process::with_id(process.parent)) {
    found.is_in_use = process.has_thread(connected_thread_name);
    found.is_from_program = !process.name.ends_with("sh");
    found.advice = fmt::format(
        "; this process has inherited rank {} from its parent {} (pid {}){}. Unless all ranks start this "
        "program, run it with TUTTI_ALONE=on",
        launcher.rank, process.name, process.id, found.is_in_use ? ", which is still in the job" : "");
  }
  return found;
}

}  // namespace tutti::base
