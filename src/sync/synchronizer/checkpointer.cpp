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
using Job = Checkpointer::Job;

constexpr std::string_view sync_prefix = "sync/";
constexpr std::string_view program_prefix = "program/";
constexpr std::string_view elastic_suffix = " in an elastic run";
/// On a node that cannot see the checkpoint, this file holds a Pointer to the checkpoint.
constexpr std::string_view pointer_name = "checkpoint-elsewhere.txt";
/// The previous checkpoint is kept in case the newest one turns out to be damaged.
constexpr std::size_t kept_checkpoints = 2;
/// A temporary file that has not been written for this long is assumed to be left over from a killed process.
constexpr Seconds abandoned_after{3600};

// ---- Tensors

/// A tensor of the program, and the name of its entry in a checkpoint.
struct NamedTensor {
  std::string name;
  const Tensors& group;
  const Tensors::Entry& entry;

  /// Returns the values as `type`. With `may_borrow`, the result refers to the tensor's own memory if
  /// possible.
  State::Array read(DType type, bool may_borrow) const {
    const Synchronizer::Values& values = entry.tensor.values;
    if (may_borrow && !entry.has_callbacks() && !entry.home->stream() && values.type == type)
      return {type, {values.count}, {std::shared_ptr<void>(), values.data}};
    const TensorValues copy{&group, entry.range(), type};
    copy.read();
    return {type, {entry.tensor.count}, copy.values};
  }
};

std::vector<NamedTensor> tensors_of(const Run& run) {
  std::vector<NamedTensor> all;
  for (const Tensors::Entry& entry : run.parameters.entries())
    all.push_back({"model/" + entry.tensor.name, run.parameters, entry});
  // The names of the other tensors need not be unique.
  for (const auto& [prefix, group] :
       {std::pair("buffer", &run.buffers), std::pair("optimizer", &run.optimizer)}) {
    for (std::size_t i = 0; i < group->entries().size(); ++i)
      all.push_back({fmt::format("{}/{}", prefix, i), *group, group->entries()[i]});
  }
  return all;
}

/// Returns a hash of each tensor, in the order of tensors_of().
std::vector<std::uint64_t> hashes_of(const Run& run) {
  std::vector<std::uint64_t> all;
  for (const Tensors* const group : {&run.parameters, &run.buffers, &run.optimizer})
    std::ranges::copy(group->hashes(), std::back_inserter(all));
  return all;
}

/// Returns a line for each tensor. A checkpoint can be resumed only if all lines are equal.
std::string describe_tensors(const Run& run) {
  constexpr std::array roles{"parameter", "buffer", "momentum", "second moment", "statistic"};
  std::string text;
  for (const NamedTensor& each : tensors_of(run)) {
    const Synchronizer::Tensor& tensor = each.entry.tensor;
    const bool is_parameter = tensor.role == Synchronizer::Role::parameter;
    text += fmt::format("a {} {}of {} elements\n", roles.at(static_cast<std::size_t>(tensor.role)),
                        is_parameter ? fmt::format("'{}' ", tensor.name) : "", tensor.count);
  }
  return text;
}

void require_same_tensors(const State& found, const Run& run) {
  std::istringstream saved(found.text("tensors"));
  std::istringstream own(describe_tensors(run));
  const auto next_line = [](std::istringstream& lines) {
    std::string line;
    return std::getline(lines, line) ? line : "no further tensor";
  };
  while (saved || own) {
    const std::string theirs = next_line(saved);
    const std::string ours = next_line(own);
    base::require(theirs == ours,
                  "{} belongs to another model: it has {} where this Synchronizer has {}; pass the same "
                  "tensors, or choose another directory",
                  found.origin(), theirs, ours);
  }
}

/// Writes the tensors of a checkpoint to the program, after checking that none is missing.
void load_tensors(const State& found, const Run& run) {
  const std::vector<NamedTensor> tensors = tensors_of(run);
  std::vector<const State::Array*> arrays;
  for (const NamedTensor& each : tensors) {
    const auto entry = found.entries().find(each.name);
    const auto* const array =
        entry != found.entries().end() ? std::get_if<State::Array>(&entry->second) : nullptr;
    base::require(array != nullptr && array->count() == each.entry.tensor.count &&
                      (array->type == DType::f32 || is_half(array->type)),
                  "the checkpoint has no array '{}' of {} floating-point values", each.name,
                  each.entry.tensor.count);
    arrays.push_back(array);
  }
  for (std::size_t i = 0; i < tensors.size(); ++i)
    tensors[i].group.write_as(tensors[i].entry.range(), {arrays[i]->data.get(), arrays[i]->type},
                              workspace::host());
}

/// Returns the tensors that all ranks share, on rank 0 only. Adds the tensors of this rank that differ from
/// the shared ones to `own`. Collective.
State collect_tensors(const Job& job, State& own) {
  const std::vector<NamedTensor> tensors = tensors_of(job.run);
  const bool is_writer = job.ranks.rank() == 0;
  const std::vector<std::uint64_t> own_hashes = hashes_of(job.run);
  if (!job.run.elastic) job.sync.use_averaged_model();
  std::vector<std::uint64_t> common_hashes = is_writer && !job.run.elastic ? hashes_of(job.run) : own_hashes;
  job.ranks.broadcast(common_hashes, 0, {.name = "hashes of tensors"});
  State common;
  // Rethrown on all ranks below, after they have switched back to their own replicas.
  std::exception_ptr read_error;
  try {
    for (std::size_t i = 0; is_writer && i < tensors.size(); ++i)
      common.set(tensors[i].name,
                 tensors[i].read(tensors[i].entry.type(), common_hashes[i] == own_hashes[i]));
  } catch (const std::exception&) {
    read_error = std::current_exception();
  }
  if (!job.run.elastic) job.sync.use_own_model();
  collectives::agreed(job.ranks, [&] {
    if (read_error) std::rethrow_exception(read_error);
    for (std::size_t i = 0; i < tensors.size(); ++i) {
      if (own_hashes[i] != common_hashes[i]) own.set(tensors[i].name, tensors[i].read(DType::f32, true));
    }
  });
  return common;
}

// ---- Other jobs

/// Describes the method, the codec and the kind of job. The per-rank entries of a checkpoint are valid only
/// for the same setting and the same number of ranks.
std::string setting_of(const Run& run) {
  const std::string& codec = run.options.reducer.codec;
  return fmt::format("the method '{}{}{}'{}", run.options.method, codec.empty() ? "" : "+", codec,
                     run.elastic ? elastic_suffix : "");
}

void warn_of_lost_program_states(const State& checkpoint, const Job& job) {
  const auto hash_of_rank = [&](Rank rank) {
    return base::hash_of(checkpoint.part(State::prefix_of(rank)).part(program_prefix));
  };
  if (std::ranges::all_of(checkpoint.owners(),
                          [&](Rank rank) { return hash_of_rank(rank) == hash_of_rank(0); }))
    return;
  collectives::log_of(job.ranks)(
      base::Level::warning,
      "the ranks have saved different program states, but in this job all get that of rank 0. If that state "
      "selects the data, as a random number generator does, derive it from the step and the rank instead");
}

/// Removes or replaces the per-rank entries if they were saved with another setting or number of ranks.
/// Returns a remark to append to the log message.
std::string adapt_to_job(State& checkpoint, const Job& job) {
  const std::string setting = checkpoint.text("setting");
  const std::uint64_t ranks = checkpoint.integer("replicas");
  // The hash also covers options of the parameters, such as `compress`.
  const bool has_same_setting = setting == setting_of(job.run) &&
                                checkpoint.integer("sync/model_hash") == hash_of_layout(job.run.parameters);
  if (has_same_setting && std::cmp_equal(ranks, job.ranks.size())) return "";
  warn_of_lost_program_states(checkpoint, job);
  const std::string first_prefix = State::prefix_of(0);
  const State first = checkpoint.part(first_prefix);
  checkpoint = checkpoint.common();
  checkpoint.add(program_prefix, first.part(program_prefix));
  if (has_same_setting && job.run.elastic) {  // only the first rank of a site takes part in the run
    checkpoint.add(first_prefix + std::string(sync_prefix), first.part(sync_prefix));
    return "";
  }
  for (const char* const name : {"sync/updates", "sync/batch"})
    checkpoint.set_integer(name, first.integer(name));
  checkpoint.set_integer("sync/ranks_differ", 0);
  checkpoint.set_integer("sync/run_id", checkpoint.integer(run_id_name));  // an elastic run adopts it
  checkpoint.erase("sync/model_hash");
  if (setting.ends_with(elastic_suffix))
    return fmt::format("; it was saved with {}, so all ranks begin at the replica of one worker", setting);
  return fmt::format("; {} {} saved it with {}, so all ranks begin at the averaged model", ranks,
                     ranks == 1 ? "rank has" : "ranks have", setting);
}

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

void require_checkpoint(const State& state) {
  base::require(state.contains("setting") && state.contains("tensors") && state.contains("step"),
                "{} was not written by Synchronizer::checkpoint()", state.origin());
}

bool is_intact(const fs::path& file) {
  return checkpoints::search(file.string(), require_checkpoint).found.has_value();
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

/// Returns the common entries on rank 0, and adds those of this rank to `own`. Collective.
State Checkpointer::collect(const Job& job, const State& program_state, State& own) const {
  const State saved = job.sync.save();
  own.add(sync_prefix, saved.part(State::prefix_of(job.ranks.rank())));
  own.add(program_prefix, program_state);
  State checkpoint = collect_tensors(job, own);
  checkpoint.add(sync_prefix, saved.common());
  checkpoint.set_integer("step", job.sync.step());
  checkpoint.set_integer(run_id_name, run_id_);
  checkpoint.set_integer("run_number", run_number_);
  checkpoint.set("setting", setting_of(job.run));
  checkpoint.set("tensors", describe_tensors(job.run));
  return checkpoint;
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
  State checkpoint = collect(job, program_state, own);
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
  const Rank source = checkpoints::search_on_all_ranks(job.ranks, directory, require_checkpoint, search);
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

  State checkpoint;
  std::string message;
  collectives::agreed(job.ranks, [&] {
    if (job.ranks.rank() != source) return;
    checkpoint = std::move(search.found->checkpoint);
    require_same_tensors(checkpoint, job.run);
    message =
        fmt::format("resuming after step {} from '{}'{}", checkpoint.integer("step"), search.found->path,
                    source == 0 ? "" : fmt::format(" on rank {} ({})", source, base::host_name()));
    message += adapt_to_job(checkpoint, job);
  });
  State common = collectives::broadcast_state(job.ranks, checkpoint.common(), source);
  const State own = checkpoints::receive_state(job.ranks, checkpoint, source);
  State sync = common.part(sync_prefix);
  sync.add(State::prefix_of(job.ranks.rank()), own.part(sync_prefix));
  common.add("", own);
  collectives::agreed(job.ranks, [&] {
    if (search.damage.empty()) require_nothing_newer(folder, common.integer("step"));
  });
  collectives::agreed(job.ranks, [&] { load_tensors(common, job.run); });
  job.sync.restore(sync);
  known_[folder] = known_position;
  has_resumed_ = true;
  run_id_ = common.integer(run_id_name);
  run_number_ = common.integer("run_number");

  message = collectives::broadcast_string(job.ranks, message, source);
  if (job.ranks.rank() == 0 && !search.damage.empty())
    collectives::log_of(job.ranks)(base::Level::warning, "{}; an older checkpoint is used instead",
                                   search.damage);
  if (job.ranks.rank() == 0) job.run.inform_user("checkpoint", message);
  // Return a copy, since the entries would otherwise keep the whole file in memory.
  return State::decode(common.part(program_prefix).encode(), "the program state of the checkpoint");
}

}  // namespace tutti::synchronizer
