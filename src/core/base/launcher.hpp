#pragma once

#include <csignal>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "tutti/launcher.hpp"

/// Checks that keep a process of a job from working alone, as "rank 0 of 1", and ending with status 0.
namespace tutti::base {

/// The variable by which `tutti --ranks` passes Launcher::job. Users do not set it.
inline constexpr const char* launch_token_variable = "_TUTTI_LAUNCH_TOKEN";

/// The signal by which a rank tells `tutti --ranks` that the job has formed. By default, it is ignored.
inline constexpr int formed_job_signal = SIGURG;

/// Sends that signal, if `tutti --ranks` has started this process.
void report_formed_job();

/// Returns the nodes on which rank 0 may run, the most likely one first, and in the same order on all ranks.
/// Empty unless Launcher::master_host was taken from the nodes of a Slurm step.
std::vector<std::string> possible_hosts_of_rank_0(const Launcher& launcher);

/// Throws InvalidArgument if RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT are meant for a job, but are
/// incomplete or contradict each other.
void require_usable_variables(const Launcher& launcher);

/// Notes that this process uses MPI. Where a rank can initialize it only once, Launcher::offers_mpi is then
/// false in its children and in later programs.
void note_start_of_mpi();

/// Why a job does not use MPI.
struct MissingMpi {
  std::string reason;
  bool is_unexpected = false;  ///< whether the user has asked for MPI, and should get a warning
};

/// Explains why Launcher::offers_mpi is false.
MissingMpi why_no_mpi(const Launcher& launcher);

/// Throws AgreedError if MPI may see fewer processes than the launcher has started, which is the usual sign
/// of a launcher that belongs to another MPI library. `mpi_size` is empty if MPI has found no launcher.
void require_same_job(const Launcher& launcher, std::optional<Rank> mpi_size, std::string_view mpi_library);

}  // namespace tutti::base
