#include "synchronizer/checkpointer.hpp"

#include <fmt/format.h>
#include <unistd.h>

#include <cerrno>
#include <cstdint>
#include <exception>
#include <random>
#include <utility>

#include "base/error.hpp"
#include "base/host.hpp"
#include "checkpoints/newest.hpp"
#include "checkpoints/pointer.hpp"
#include "checkpoints/ranks.hpp"
#include "collectives/communicator/common_errors.hpp"
#include "collectives/communicator/internal.hpp"

namespace tutti::synchronizer {
namespace {

namespace fs = std::filesystem;
using Job = CheckpointJob;

fs::path folder_of(const std::string& directory) {
  base::require(!directory.empty(),
                "the directory of the checkpoints is empty; expected a path such as 'run'");
  std::error_code error;
  return (fs::absolute(directory, error) / "").lexically_normal().parent_path();
}

checkpoints::Store open_checkpoints(const Job& job, const fs::path& folder) {
  using checkpoints::Writers;
  checkpoints::Store store(folder, {.check = upgrade_checkpoint,
                                    .writers = job.run.elastic ? Writers::several : Writers::one_job});
  if (job.ranks.rank() == 0) store.note_newest();
  return store;
}

/// Whether a member of an elastic run should save: its replica is finite, and no other member has already
/// saved this step or a later one. Collective over the member's site.
bool is_worth_saving(const Job& job, checkpoints::Store& store, const checkpoints::Label& label) {
  bool is_worth = false;
  collectives::agreed(job.ranks, [&] {
    if (job.ranks.rank() != 0 || store.find_from(label)) return;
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

/// Returns the store of a directory. Throws unless this run may write to it.
checkpoints::Store& Checkpointer::own_store(const Job& job, const fs::path& folder) {
  // The store of a membership can outlive all processes of a run. A restarted run then has the old ID but an
  // untrained model, so the ID alone does not entitle it to overwrite the checkpoints.
  base::require(
      !job.run.elastic || has_resumed_,
      "checkpoint() in an elastic run that has not called resume(); call that before the first step, so "
      "that a restart of all processes does not replace the checkpoints in '{}'",
      folder.string());
  const auto known = stores_.find(folder);
  if (known != stores_.end() && !job.run.elastic) {
    if (job.ranks.rank() == 0) known->second.require_no_other_writer();
    return known->second;
  }
  checkpoints::Store store = open_checkpoints(job, folder);
  base::require(
      !store.has_other_run(run_),
      "'{}' has checkpoints of another run; choose another directory, or resume() that run before the first "
      "step",
      folder.string());
  return stores_.try_emplace(folder, std::move(store)).first->second;
}

/// A fixed job may have resumed from an older checkpoint than the newest one in the directory. This function
/// then raises the run number, so that the job's next checkpoint counts as the newest.
void Checkpointer::follow_later_checkpoint(const Job& job, const fs::path& folder) {
  const auto newest = checkpoints::newest_position(folder);
  if (!newest || *newest <= run_.position) return;
  run_.position.run_number = newest->run_number + 1;
  if (newest->step > job.run.step)
    collectives::log_of(job.ranks)(
        base::Level::warning,
        "the checkpoint of step {} takes the place of that of step {} in '{}', since the run "
        "was resumed from an earlier one",
        job.run.step, newest->step, folder.string());
}

void Checkpointer::save(const Job& job, const std::string& directory, const State& program_state) {
  if (job.run.elastic && job.run.elastic->id != 0) run_.run_id = job.run.elastic->id;
  if (!job.run.elastic && run_.run_id == 0) run_.run_id = new_run_id();
  // The name appears in the error message if only some ranks call checkpoint().
  job.ranks.broadcast(run_.run_id, 0, {.name = "checkpoint()"});
  // A member that has neither joined the run nor found a checkpoint has nothing to save. It does not know the
  // ID of the run either, so the run would later take its file for that of another run.
  if (run_.run_id == 0 && has_resumed_) return;
  run_.position.step = job.sync.step();
  checkpoints::Store* store = nullptr;
  collectives::agreed(job.ranks, [&] {
    store = &own_store(job, folder_of(directory));
    if (!job.run.elastic && job.ranks.rank() == 0) follow_later_checkpoint(job, store->folder());
  });
  if (job.run.elastic && !is_worth_saving(job, *store, run_)) return;
  State own;
  State checkpoint = collect_checkpoint(job, program_state, own);
  checkpoints::set_run(checkpoint, run_);
  checkpoints::RankStates states(job.ranks, own, {.read = [](const base::ByteWriter&) {}});
  std::exception_ptr failure;
  if (job.ranks.rank() == 0) {
    try {
      const base::StreamedArrays streamed = states.add_to(checkpoint);
      store->write(checkpoint, streamed);
    } catch (const SystemError&) {
      failure = std::current_exception();
    } catch (const InvalidArgument&) {
      failure = std::current_exception();
    }
  }
  states.finish();
  collectives::agreed(job.ranks, [&] {
    if (failure) std::rethrow_exception(failure);
  });
  store->publish(job.ranks, run_);
}

std::optional<State> Checkpointer::resume(const Job& job, const std::string& directory) {
  fs::path folder;
  std::optional<checkpoints::Store> store;
  collectives::agreed(job.ranks, [&] {
    folder = folder_of(directory);
    if (access(folder.c_str(), R_OK) != 0 && errno != ENOENT)
      base::fail<SystemError>("cannot read '{}': {}", directory, base::errno_text(errno));
    store = open_checkpoints(job, folder);
  });
  std::optional<checkpoints::Newest> newest =
      checkpoints::find_newest(job.ranks, directory, upgrade_checkpoint, /*has_all_nodes=*/!job.run.elastic);
  std::optional<State> program_state;
  std::string message = fmt::format("'{}' has no checkpoint to resume from", directory);
  if (newest) {
    RestoredCheckpoint restored =
        restore_checkpoint(job, std::move(newest->found.checkpoint), newest->source);
    program_state = std::move(restored.program_state);
    run_ = newest->label;
    const std::string place =
        newest->source == 0 ? "" : fmt::format(" on rank {} ({})", newest->source, base::host_name());
    message =
        collectives::broadcast_string(job.ranks,
                                      fmt::format("resuming after step {} from '{}'{}{}", run_.position.step,
                                                  newest->found.path, place, restored.remark),
                                      newest->source);
    if (job.ranks.rank() == 0 && !newest->found.warning.empty())
      collectives::log_of(job.ranks)(base::Level::warning, "{}", newest->found.warning);
  } else {
    collectives::agreed(job.ranks, [&] {
      base::require(folder.extension() != ".tutti", "the checkpoint '{}' does not exist", folder.string());
      base::require(!checkpoints::has_checkpoint(folder),
                    "'{}' has checkpoints of `tutti train`; choose another directory", folder.string());
    });
  }
  if (store) stores_.insert_or_assign(folder, std::move(*store));
  has_resumed_ = true;
  if (job.run.elastic) unchecked_ = directory;
  if (job.ranks.rank() == 0) job.run.inform_user("checkpoint", message);
  return program_state;
}

void Checkpointer::after_join(Communicator& ranks, std::uint64_t step) {
  collectives::agreed(ranks, [&] { checkpoints::require_step_of_pointer(unchecked_, step); });
  unchecked_.clear();
}

}  // namespace tutti::synchronizer
