// A process inherits the variables of every launcher above it: mpirun starts its daemons by srun, and srun
// often starts torchrun. So each launcher has a function that recognizes it, and find_launcher() asks the
// inner ones first.
#include "base/launcher.hpp"

#include <fmt/ranges.h>
#include <sys/socket.h>

#include <sstream>
#include <vector>

#include "base/error.hpp"
#include "base/named_options.hpp"
#include "base/options.hpp"

namespace tutti {
namespace base {
namespace {

using Kind = Launcher::Kind;

/// Returns "" for a variable that is not set.
std::string text_in(const char* name) {
  return environment(name).value_or("");
}

bool has_value(const char* name) {
  return !text_in(name).empty();
}

template <class T = Rank>
std::optional<T> number_in(const char* name) {
  T value{};
  return read_number(text_in(name), value) ? std::optional(value) : std::nullopt;
}

/// Anything that has set the four variables of torch.distributed.
std::optional<Launcher> torch_variables() {
  const auto rank = number_in("RANK");
  const auto size = number_in("WORLD_SIZE");
  if (!rank || !size || !has_value("MASTER_ADDR") || !has_value("MASTER_PORT")) return std::nullopt;
  return Launcher{.kind = Kind::torchrun,
                  .name = "a launcher that sets RANK",
                  .rank = *rank,
                  .size = size,
                  .local_rank = number_in("LOCAL_RANK"),
                  .local_size = number_in("LOCAL_WORLD_SIZE")};
}

std::optional<Launcher> own_launcher() {
  std::optional<Launcher> launcher = torch_variables();
  if (!launcher || !has_value(launch_token_variable)) return std::nullopt;
  launcher->kind = Kind::tutti;
  launcher->name = "tutti --ranks";
  launcher->job = text_in(launch_token_variable);
  return launcher;
}

std::optional<Launcher> torchrun() {
  std::optional<Launcher> launcher = torch_variables();
  const std::string run = text_in("TORCHELASTIC_RUN_ID");
  const bool serves_store = text_in("TORCHELASTIC_USE_AGENT_STORE") == "True";
  if (!launcher || (run.empty() && !serves_store)) return std::nullopt;
  launcher->name = "torchrun";
  launcher->serves_store = serves_store;
  // "none" is the default of --rdzv-id. The restart count cannot be used, since it may differ between nodes.
  if (!run.empty() && run != "none") launcher->job = "torchrun " + run;
  return launcher;
}

std::optional<Launcher> open_mpi() {
  const auto size = number_in("OMPI_COMM_WORLD_SIZE");
  if (!size) return std::nullopt;
  // The namespace of Open MPI 4 is a hash of only 16 bits, but its key for transports is random.
  const std::string job = text_in("PMIX_NAMESPACE") + text_in("OMPI_MCA_orte_precondition_transports");
  return Launcher{.kind = Kind::open_mpi,
                  .name = "Open MPI",
                  .rank = number_in("OMPI_COMM_WORLD_RANK").value_or(0),
                  .size = size,
                  .local_rank = number_in("OMPI_COMM_WORLD_LOCAL_RANK"),
                  .local_size = number_in("OMPI_COMM_WORLD_LOCAL_SIZE"),
                  .offers_mpi = true,
                  .job = job};
}

/// Returns the process at the other end of the socket PMI_FD, or 0 if there is none.
int pmi_server() {
  ucred peer{};
  socklen_t size = sizeof peer;
  const int descriptor = number_in<int>("PMI_FD").value_or(-1);
  return getsockopt(descriptor, SOL_SOCKET, SO_PEERCRED, &peer, &size) == 0 ? peer.pid : 0;
}

/// Whether MPI can reach a launcher by PMI. It cannot if a program in between has closed the socket, as
/// Python's subprocess does.
bool can_reach_pmi() {
  return !has_value("PMI_FD") || pmi_server() != 0;
}

/// Any launcher with PMI. With PMI_PORT instead of PMI_FD, only MPI learns the size of the job.
std::optional<Launcher> pmi() {
  const auto size = number_in("PMI_SIZE");
  if (!size && !(has_value("PMI_PORT") && has_value("PMI_ID"))) return std::nullopt;
  Launcher launcher{.kind = Kind::mpich,
                    .name = "MPICH or Intel MPI (PMI)",
                    .rank = number_in(size ? "PMI_RANK" : "PMI_ID").value_or(0),
                    .size = size,
                    .local_rank = number_in("MPI_LOCALRANKID"),
                    .local_size = number_in("MPI_LOCALNRANKS"),
                    .offers_mpi = can_reach_pmi()};
  // No variable names the job. On a single host, all its ranks have the same proxy.
  if (launcher.is_single_host() && pmi_server() != 0) launcher.job = fmt::format("PMI {}", pmi_server());
  return launcher;
}

/// Hydra, the launcher of MPICH. Unlike Slurm, which may offer PMI too, it sets MPI_LOCALNRANKS.
std::optional<Launcher> hydra() {
  return has_value("MPI_LOCALNRANKS") ? pmi() : std::nullopt;
}

std::optional<Launcher> pmix() {
  const auto rank = number_in("PMIX_RANK");
  const std::string job = text_in("PMIX_NAMESPACE");
  const bool is_of_slurm = job.starts_with("slurm.") && has_value("SLURM_STEP_NUM_TASKS");
  // Without a launcher, MPI_Init of Open MPI 4 sets these variables itself.
  if (!rank || is_of_slurm || text_in("OMPI_MCA_ess") == "singleton") return std::nullopt;
  return Launcher{.kind = Kind::pmix,
                  .name = "a launcher with PMIx",
                  .rank = *rank,
                  .size = std::nullopt,
                  .offers_mpi = true,
                  .job = job};
}

/// Returns the first name in a host list of Slurm: "gpu07" for "gpu[07-09,12],cpu1".
std::string first_host_in(const std::string& list) {
  std::string host;
  for (std::size_t at = 0; at < list.size() && list[at] != ','; ++at) {
    if (list[at] != '[') {
      host += list[at];
      continue;
    }
    host += list.substr(at + 1, list.find_first_of(",-]", at) - at - 1);
    at = std::min(list.find(']', at), list.size());
  }
  return host;
}

/// Returns the entry of a node in a list of Slurm such as "4(x2),3", which stands for 4, 4, 3.
std::optional<Rank> count_of_node(const std::string& list, Rank node) {
  std::istringstream entries(list);
  for (std::string entry; std::getline(entries, entry, ',');) {
    const std::size_t open = entry.find("(x");
    Rank count = 0;
    Rank nodes = 1;
    if (!read_number(entry.substr(0, open), count)) break;
    if (open != std::string::npos && !read_number(entry.substr(open + 2, entry.size() - open - 3), nodes))
      break;
    if (node < nodes) return count;
    node -= nodes;
  }
  return std::nullopt;
}

/// A job step. A batch script has SLURM_PROCID and SLURM_NTASKS too, but is a single process.
std::optional<Launcher> slurm() {
  const auto rank = number_in("SLURM_PROCID");
  const auto size = number_in("SLURM_STEP_NUM_TASKS");
  if (!rank || !size) return std::nullopt;
  // Other numbers come from a launcher or a script inside the step.
  const auto inner = torch_variables();
  if (number_in("PMI_SIZE").value_or(*size) != *size || (inner && inner->size != size)) return std::nullopt;
  const bool has_pmix = has_value("PMIX_RANK");
  const bool has_pmi = has_value("PMI_SIZE") && can_reach_pmi();
  return Launcher{
      .kind = Kind::slurm,
      .name = has_pmix  ? "Slurm with PMIx"
              : has_pmi ? "Slurm with PMI"
                        : "Slurm without PMI",
      .rank = *rank,
      .size = size,
      .local_rank = number_in("SLURM_LOCALID"),
      .local_size =
          count_of_node(text_in("SLURM_STEP_TASKS_PER_NODE"), number_in("SLURM_NODEID").value_or(0)),
      // A step of one task is usually a shell, and MPI can be initialized only once in a step.
      .offers_mpi = (has_pmix || has_pmi) && *size > 1,
      .job = fmt::format("Slurm {} {}.{} {}", text_in("SLURM_CLUSTER_NAME"), text_in("SLURM_JOB_ID"),
                         text_in("SLURM_STEP_ID"), text_in("SLURM_RESTART_COUNT")),
      .master_host = first_host_in(text_in("SLURM_STEP_NODELIST"))};
}

/// A launcher with PMI that is neither Hydra nor Slurm, such as that of Cray's PALS.
std::optional<Launcher> other_pmi() {
  const bool is_of_slurm =
      has_value("PMI_SIZE") && number_in("PMI_SIZE") == number_in("SLURM_STEP_NUM_TASKS");
  return is_of_slurm ? std::nullopt : pmi();
}

Launcher innermost_launcher() {
  for (const auto find : {own_launcher, torchrun, open_mpi, hydra, pmix, slurm, other_pmi, torch_variables}) {
    if (std::optional<Launcher> launcher = find()) return *launcher;
  }
  return {};
}

}  // namespace

void require_usable_variables(const Launcher& launcher) {
  const bool has_set_them = launcher.kind == Kind::torchrun || launcher.kind == Kind::tutti;
  if ((!has_set_them && launcher.may_have_peers()) || (!has_value("RANK") && !has_value("WORLD_SIZE")))
    return;
  std::vector<std::string> found;
  for (const char* name : {"RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"})
    found.push_back(has_value(name) ? fmt::format("{}='{}'", name, text_in(name))
                                    : fmt::format("no {}", name));
  const auto expect = [&found](bool ok, std::string_view expected) {
    require(ok, "the variables of the launcher are {}: expected {}. To run alone, unset RANK and WORLD_SIZE",
            fmt::join(found, ", "), expected);
  };
  const std::optional<Rank> rank = has_value("RANK") ? number_in("RANK") : 0;
  const std::optional<Rank> size = has_value("WORLD_SIZE") ? number_in("WORLD_SIZE") : 1;
  expect(rank && size && *rank >= 0 && *rank < *size, "a RANK from 0 to WORLD_SIZE - 1");
  if (size == 1) return;
  expect(has_value("RANK") && has_value("MASTER_ADDR") && has_value("MASTER_PORT"), "all four");
  expect(has_set_them, fmt::format("a single rank, since {} has started one process", launcher.name));
  expect(launcher.master_port > 0, "a MASTER_PORT from 1 to 65535");
}

void require_same_job(const Launcher& launcher, std::optional<Rank> mpi_size, std::string_view mpi_library) {
  // A program may use MPI by itself under a launcher that has nothing to do with it, as in a shell of Slurm.
  if (!launcher.offers_mpi && !launcher.may_have_peers()) return;
  if (launcher.size ? launcher.size == mpi_size.value_or(1) : launcher.rank < mpi_size.value_or(0)) return;
  fail<AgreedError>(
      "the launcher ({}) started {}, but MPI sees {}: the launcher belongs to another MPI library.\n"
      "  this program uses: {}\n"
      "  start it with the mpirun of that library (Debian: mpirun.openmpi or mpirun.mpich; Slurm: srun "
      "--mpi=pmix or --mpi=pmi2), or install the library of the launcher and build tutti again",
      launcher.name,
      launcher.size ? fmt::format("{} processes", *launcher.size)
                    : fmt::format("this process as rank {}", launcher.rank),
      mpi_size ? fmt::format("a job of {}", *mpi_size) : "no launcher", mpi_library);
}

}  // namespace base

Launcher find_launcher() {
  Launcher launcher = base::innermost_launcher();
  if (launcher.is_single_host()) launcher.master_host = "127.0.0.1";
  if (base::has_value("MASTER_ADDR"))
    launcher.master_host = base::without_brackets(base::text_in("MASTER_ADDR"));
  launcher.master_port = base::number_in<std::uint16_t>("MASTER_PORT").value_or(0);
  return launcher;
}

}  // namespace tutti
