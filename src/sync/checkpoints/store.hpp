#pragma once

#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <optional>
#include <set>
#include <string_view>

#include "base/clock.hpp"
#include "base/state.hpp"
#include "checkpoints/directory.hpp"
#include "tutti/communicator.hpp"

namespace tutti::checkpoints {

/// Who writes to the directory of a Store.
enum class Writers : std::uint8_t {
  one_job,      ///< each write takes the Lock, and is refused if another job has written meanwhile
  lock_holder,  ///< the caller holds the Lock for as long as it trains
  several       ///< the workers of an elastic run, which may write older or newer steps at the same time
};

struct StoreOptions {
  CheckpointCheck check;
  Writers writers = Writers::one_job;
  /// The number of recent checkpoints that the user has asked for, including the newest. If this is empty,
  /// the previous checkpoint is kept as a spare for as long as the disk has room.
  std::optional<std::size_t> keep = {};
};

/// Writes the checkpoints of a run to its directory, for Synchronizer::checkpoint() and for `tutti train`.
/// find_newest() is its counterpart for reading.
///
/// The store deletes an old checkpoint only after it has written a new one, and only if the run's own Label
/// permits it. If a file of another run has a name that the store needs, the store renames that file to
/// other-run-NUMBER-NAME. The directory is listed only at the first write and after writes of others, so the
/// time of a write does not depend on the number of kept checkpoints.
class Store {
 public:
  /// Accesses no file.
  Store(std::filesystem::path folder, StoreOptions options);

  const std::filesystem::path& folder() const { return folder_; }

  /// Whether the directory has checkpoints or a Pointer, but none of `run`.
  bool has_other_run(const Label& run) const;

  /// Records the newest checkpoint of the directory, before a job resumes from it.
  void note_newest() { seen_ = read_label(folder_ / newest_name); }

  /// Throws InvalidArgument if another job has written since note_newest() or the last write().
  void require_no_other_writer() const;

  /// Returns an intact checkpoint of the same run that is at least as new as `label`, if there is one.
  std::optional<std::filesystem::path> find_from(const Label& label);

  /// Writes a checkpoint, and prunes old ones. Returns its path, which is that of checkpoint.tutti unless
  /// another writer has saved a later step. If it throws, all checkpoints but a spare are as before.
  std::filesystem::path write(const State& checkpoint, const base::StreamedArrays& streamed = {});

  /// Writes a checkpoint unless find_from() has one. It needs no Lock: the ranks that survive a failure may
  /// call it at the same time, even after their job has been restarted.
  void write_unless_newer(const State& checkpoint);

  /// Gives the checkpoint that write() has just saved a second name, which is never pruned.
  void link_newest_as(std::string_view name);

  /// Leaves a Pointer on each node that cannot see the checkpoint that rank 0 has just written. `written` is
  /// its label on rank 0, or empty if the write has failed. Only warns if a node cannot write. Collective.
  void publish(Communicator& ranks, const std::optional<Label>& written) const;

  /// Throws SystemError unless the directory has room for `copies` checkpoints of this size, of which it may
  /// contain some already. `advice` ends the message.
  void require_room(std::uint64_t bytes, std::size_t copies, std::string_view advice) const;

 private:
  std::filesystem::path replace_newest(const State& checkpoint, const base::StreamedArrays& streamed);
  std::filesystem::path write_by_step(const State& checkpoint, const base::StreamedArrays& streamed);
  void refresh(const Label& run);
  void free_name(const std::filesystem::path& file, const Label& run);
  void keep_by_step(const Label& previous, const Label& run);
  void conclude(const Label& written, std::size_t kept);
  bool prune(const Label& written, std::size_t kept);
  bool is_intact(const std::filesystem::path& file) const;

  std::filesystem::path folder_;
  StoreOptions options_;
  std::optional<Label> seen_;  ///< of checkpoint.tutti, when this object last read or wrote it
  bool is_listed_ = false;
  bool has_replaced_files_ = false;  ///< whether the listing had files that the run was begun to overwrite
  std::set<Label> by_step_;          ///< the run's files that are named checkpoint-STEP.tutti
};

/// Creates the directory if necessary, and writes a file so that it survives a power failure. Throws
/// SystemError.
void write_durably(const std::filesystem::path& file, const State& state,
                   const base::StreamedArrays& streamed = {});

/// Removes the temporary files of writers that were killed. A caller without a lock that excludes other
/// writers must pass `idle_time`; only files that have not changed for that long are then removed.
void remove_unfinished(const std::filesystem::path& folder, std::optional<Seconds> idle_time = {});

}  // namespace tutti::checkpoints
