#include "synchronizer/checkpointer.hpp"

#include <fmt/format.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <exception>
#include <fstream>
#include <iterator>
#include <random>
#include <sstream>
#include <utility>
#include <vector>

#include "base/error.hpp"
#include "base/host.hpp"
#include "checkpoints/ranks.hpp"
#include "collectives/communicator/broadcast_state.hpp"
#include "collectives/communicator/common_errors.hpp"
#include "collectives/communicator/internal.hpp"
#include "collectives/communicator/state.hpp"
#include "synchronizer/checks.hpp"
#include "synchronizer/saved_state.hpp"

namespace tutti::synchronizer {
namespace {

namespace fs = std::filesystem;
using Job = CheckpointJob;

/// On a node that cannot see the checkpoint, this file holds a Pointer to the checkpoint.
constexpr std::string_view pointer_name = "checkpoint-elsewhere.txt";
/// The previous checkpoint is kept in case the newest one turns out to be damaged.
constexpr std::size_t kept_checkpoints = 2;
/// A temporary file that has not been written for this long is assumed to be left over from a killed process.
constexpr Seconds abandoned_after{3600};

// ---- Directories

fs::path folder_of(const std::string& directory) {
  base::require(!directory.empty(),
                "the directory of the checkpoints is empty; expected a path such as 'run'");
  std::error_code error;
  return (fs::absolute(directory, error) / "").lexically_normal().parent_path();
}

/// Says which node has the newest checkpoint.
struct Pointer {
  std::uint64_t step = 0;  ///< 0 if the directory has no pointer
  std::string host;
  std::uint64_t run_id = 0;
};

Pointer read_pointer(const fs::path& folder) {
  Pointer pointer;
  std::ifstream(folder / pointer_name) >> pointer.step >> pointer.host >> pointer.run_id;
  return pointer;
}

/// Writes a Pointer on each node that cannot see the new checkpoint. Otherwise, a later job without the node
/// of rank 0 would find nothing, and silently start from scratch. Collective.
void point_to_checkpoint(Communicator& ranks, const fs::path& folder, std::uint64_t step,
                         std::uint64_t run_id) {
  const std::string text =
      collectives::broadcast_string(ranks, fmt::format("{} {} {}\n", step, base::host_name(), run_id));
  const std::vector<Rank>& nodes = collectives::state_of(ranks).topology().node_of;
  const bool leads_node =
      std::ranges::find(nodes, ranks.node_of(ranks.rank())) - nodes.begin() == ranks.rank();
  if (!leads_node) return;
  std::error_code ignored;
  const auto newest = checkpoints::newest_position(folder);
  if (newest && newest->step >= step) return static_cast<void>(fs::remove(folder / pointer_name, ignored));
  try {
    fs::create_directories(folder, ignored);
    base::write_atomically((folder / pointer_name).string(), {std::as_bytes(std::span(text))});
  } catch (const SystemError& error) {
    collectives::log_of(ranks).once(base::Level::warning,
                                    "the checkpoint is saved, but this node cannot record where it is: {}",
                                    error.what());
  }
}

/// Throws if the directory shows that a newer checkpoint exists than the one that is being resumed.
void require_nothing_newer(const fs::path& folder, std::optional<std::uint64_t> resumed_step) {
  const auto [step, host, run_id] = read_pointer(folder);
  base::require(
      step <= resumed_step.value_or(0),
      "the newest checkpoint of '{0}' is that of step {1} on the node {2}, but no rank of this job has "
      "found it; include that node, or copy its directory to any node. To do without that checkpoint, "
      "delete '{0}/{3}' on all nodes",
      folder.string(), step, host, pointer_name);
  base::require(resumed_step || folder.extension() != ".tutti", "the checkpoint '{}' does not exist",
                folder.string());
  base::require(resumed_step || !checkpoints::has_checkpoint(folder),
                "'{}' has checkpoints of `tutti train`; choose another directory", folder.string());
}

bool is_intact(const fs::path& file) {
  return checkpoints::search(file.string(), upgrade_checkpoint).found.has_value();
}

bool has_checkpoint_from(const fs::path& folder, checkpoints::CheckpointPosition position) {
  return std::ranges::any_of(checkpoints::complete_checkpoints(folder), [&](const auto& file) {
    return file.first >= position && is_intact(file.second);
  });
}

void write(const fs::path& folder, const State& checkpoint, const base::StreamedArrays& streamed,
           bool is_elastic) {
  const auto attempt = [&] {
    if (is_elastic)
      return static_cast<void>(checkpoints::write_by_step(folder, checkpoint, streamed, kept_checkpoints));
    checkpoints::replace_newest(folder, checkpoint, streamed, /*keeps_previous=*/true);
    checkpoints::remove_older(folder, kept_checkpoints - 1);
  };
  checkpoints::remove_unfinished(folder, abandoned_after);
  try {
    attempt();
  } catch (const SystemError&) {
    // In an elastic run, another member may have written a newer checkpoint and deleted this member's file.
    // Otherwise the disk may be full, so try again without the older checkpoint.
    if (is_elastic && has_checkpoint_from(folder, checkpoints::position_of(checkpoint))) return;
    if (!is_intact(folder / checkpoints::newest_name) || !checkpoints::remove_older(folder, 0)) throw;
    attempt();
  }
}

/// Whether a member of an elastic run should save: its replica is finite, and no other member has already
/// saved this step or a later one. Collective over the member's site.
bool is_worth_saving(const Job& job, const fs::path& folder, std::uint64_t run_number) {
  bool is_worth = false;
  collectives::agreed(job.ranks, [&] {
    if (job.ranks.rank() != 0 || has_checkpoint_from(folder, {run_number, job.run.step})) return;
    // The next exchange resets a diverged replica, so a warning is enough.
    is_worth = is_finite(job.run.parameters);
    if (!is_worth)
      collectives::log_of(job.run.world)(base::Level::warning,
                                         "step {}: this replica is not finite, so it saves no checkpoint",
                                         job.run.step);
  });
  return collectives::on_any_rank(job.ranks, is_worth);
}

std::uint64_t new_run_id() {
  std::random_device device;
  return std::uniform_int_distribution<std::uint64_t>(1)(device);
}

}  // namespace

void Checkpointer::require_own_directory(const Job& job, const fs::path& folder) const {
  // A store can outlive all processes of a run. A restarted run then has the old ID but an untrained model,
  // so the ID alone does not entitle it to overwrite the checkpoints.
  base::require(
      !job.run.elastic || has_resumed_,
      "checkpoint() in an elastic run that has not called resume(); call that before the first step, so "
      "that a restart of all processes does not replace the checkpoints in '{}'",
      folder.string());
  const auto known = known_.find(folder);
  const auto newest = checkpoints::newest_position(folder);
  if (known != known_.end() && !job.run.elastic)
    return base::require(
        job.ranks.rank() != 0 || !newest || newest == known->second,
        "another job has written a checkpoint to '{}' since this one last used it; give each job a "
        "directory of its own",
        folder.string());
  const auto files = checkpoints::checkpoints_in(folder);
  const auto is_own = [&](const fs::directory_entry& file) {
    const std::optional<State> numbers = base::peek_integers(file.path().string());
    return numbers ? numbers->find_integer(run_id_name) == run_id_ : known != known_.end();
  };
  const Pointer pointer = read_pointer(folder);
  base::require(
      files.empty() ? pointer.step == 0 || pointer.run_id == run_id_ : std::ranges::any_of(files, is_own),
      "'{}' has checkpoints of another run; choose another directory, or resume() that run before the first "
      "step",
      folder.string());
}

/// A fixed job may have resumed from an older checkpoint than the newest one in the directory. This function
/// then raises the run number, so that the job's next checkpoint counts as the newest.
void Checkpointer::follow_later_checkpoint(const Job& job, const fs::path& folder) {
  const auto newest = checkpoints::newest_position(folder);
  if (!newest || *newest <= checkpoints::CheckpointPosition{run_number_, job.run.step}) return;
  run_number_ = newest->run_number + 1;
  if (newest->step > job.run.step)
    collectives::log_of(job.ranks)(
        base::Level::warning,
        "the checkpoint of step {} takes the place of that of step {} in '{}', since the run "
        "was resumed from an earlier one",
        job.run.step, newest->step, folder.string());
}

void Checkpointer::save(const Job& job, const std::string& directory, const State& program_state) {
  if (job.run.elastic && job.run.elastic->id != 0) run_id_ = job.run.elastic->id;
  if (!job.run.elastic && run_id_ == 0) run_id_ = new_run_id();
  // The name appears in the error message if only some ranks call checkpoint().
  job.ranks.broadcast(run_id_, 0, {.name = "checkpoint()"});
  // A member that has neither joined the run nor found a checkpoint has nothing to save. It does not know the
  // ID of the run either, so the run would later take its file for that of another run.
  if (run_id_ == 0 && has_resumed_) return;
  fs::path folder;
  collectives::agreed(job.ranks, [&] {
    folder = folder_of(directory);
    require_own_directory(job, folder);
    if (!job.run.elastic && job.ranks.rank() == 0) follow_later_checkpoint(job, folder);
  });
  if (job.run.elastic && !is_worth_saving(job, folder, run_number_)) return;
  State own;
  State checkpoint = collect_checkpoint(job, program_state, own);
  checkpoint.set_integer(run_id_name, run_id_);
  checkpoint.set_integer("run_number", run_number_);
  checkpoints::RankStates states(job.ranks, own, {.read = [](const base::ByteWriter&) {}});
  std::exception_ptr failure;
  if (job.ranks.rank() == 0) {
    try {
      const base::StreamedArrays streamed = states.add_to(checkpoint);
      write(folder, checkpoint, streamed, job.run.elastic.has_value());
    } catch (const SystemError&) {
      failure = std::current_exception();
    }
  }
  states.finish();
  known_[folder] = checkpoints::newest_position(folder);
  collectives::agreed(job.ranks, [&] {
    if (failure) std::rethrow_exception(failure);
  });
  point_to_checkpoint(job.ranks, folder, job.sync.step(), run_id_);
}

std::optional<State> Checkpointer::resume(const Job& job, const std::string& directory) {
  fs::path folder;
  collectives::agreed(job.ranks, [&] {
    folder = folder_of(directory);
    if (access(folder.c_str(), R_OK) != 0 && errno != ENOENT)
      base::fail<SystemError>("cannot read '{}': {}", directory, base::errno_text(errno));
  });
  const auto known_position = checkpoints::newest_position(folder);
  checkpoints::CheckpointSearch search;
  const Rank source = checkpoints::search_on_all_ranks(job.ranks, directory, upgrade_checkpoint, search);
  if (source == job.ranks.size()) {
    if (!search.damage.empty())
      base::fail<base::AgreedError>(
          "{}; no other checkpoint in '{}' can be resumed, so repair the file or choose "
          "another directory",
          search.damage, directory);
    collectives::agreed(job.ranks, [&] { require_nothing_newer(folder, {}); });
    known_[folder] = known_position;
    has_resumed_ = true;
    if (job.ranks.rank() == 0)
      job.run.inform_user("checkpoint", fmt::format("'{}' has no checkpoint to resume from", directory));
    return {};
  }

  checkpoints::FoundCheckpoint found = std::move(search.found).value_or(checkpoints::FoundCheckpoint{});
  std::array<std::uint64_t, 3> numbers{};
  collectives::agreed(job.ranks, [&] {
    if (job.ranks.rank() != source) return;
    const State& checkpoint = found.checkpoint;
    numbers = {checkpoint.integer("step"), checkpoint.integer(run_id_name), checkpoint.integer("run_number")};
  });
  job.ranks.broadcast(numbers, source, {.name = "position of the checkpoint"});
  collectives::agreed(job.ranks, [&] {
    if (search.damage.empty()) require_nothing_newer(folder, numbers[0]);
  });
  RestoredCheckpoint restored = restore_checkpoint(job, std::move(found.checkpoint), source);
  known_[folder] = known_position;
  has_resumed_ = true;
  run_id_ = numbers[1];
  run_number_ = numbers[2];

  std::string message = fmt::format(
      "resuming after step {} from '{}'{}{}", numbers[0], found.path,
      source == 0 ? "" : fmt::format(" on rank {} ({})", source, base::host_name()), restored.remark);
  message = collectives::broadcast_string(job.ranks, message, source);
  if (job.ranks.rank() == 0 && !search.damage.empty())
    collectives::log_of(job.ranks)(base::Level::warning, "{}; an older checkpoint is used instead",
                                   search.damage);
  if (job.ranks.rank() == 0) job.run.inform_user("checkpoint", message);
  return std::move(restored.program_state);
}

}  // namespace tutti::synchronizer
