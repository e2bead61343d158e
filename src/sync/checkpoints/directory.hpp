#pragma once

#include <compare>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/clock.hpp"
#include "base/state.hpp"

/// The checkpoints in the directory of a run. Each is one State with the entry "step". A file appears under
/// its name only when it is complete and on the disk. No function here communicates.
namespace tutti::checkpoints {

/// The newest checkpoint. Older ones are named checkpoint-STEP.tutti.
inline constexpr std::string_view newest_name = "checkpoint.tutti";
/// Only `tutti train` writes these three; see train::CheckpointStore.
inline constexpr std::string_view best_name = "checkpoint-best.tutti";
inline constexpr std::string_view partial_name = "checkpoint-partial.tutti";
inline constexpr std::string_view diverged_name = "checkpoint-diverged.tutti";

/// Orders the checkpoints in a directory by age. File times cannot do that: clocks differ between nodes, and
/// a rank that was cut off may write an old step late.
struct CheckpointPosition {
  /// Distinguishes runs that have replaced each other in one directory; a later run has a higher number.
  std::uint64_t run_number = 0;
  std::uint64_t step = 0;
  /// Whether the checkpoint has the averaged model with which an elastic run has ended. Such a checkpoint
  /// counts as newer than the checkpoint of a single replica at the same step.
  bool is_final = false;

  std::strong_ordering operator<=>(const CheckpointPosition&) const = default;
};

CheckpointPosition position_of(const State& checkpoint);

/// These three functions do not verify the checksum. They return nothing if the file is not a checkpoint, or
/// is truncated.
std::optional<CheckpointPosition> read_position(const std::string& path);
std::optional<std::uint64_t> read_step(const std::string& path);
std::optional<CheckpointPosition> newest_position(const std::filesystem::path& folder);

std::filesystem::path path_of_step(const std::filesystem::path& folder, std::uint64_t step);

/// Returns all checkpoint files of a directory, last written first.
std::vector<std::filesystem::directory_entry> checkpoints_in(const std::filesystem::path& folder);

inline bool has_checkpoint(const std::filesystem::path& folder) {
  return !checkpoints_in(folder).empty();
}

/// Returns the checkpoints of a directory that a run can continue from, newest first.
std::vector<std::pair<CheckpointPosition, std::filesystem::path>> complete_checkpoints(
    const std::filesystem::path& folder);

/// Writes the newest checkpoint. The caller must be the only writer of the directory. With `keeps_previous`,
/// the previous checkpoint is kept as checkpoint-STEP.tutti. Throws SystemError, in which case all earlier
/// checkpoints are intact.
void replace_newest(const std::filesystem::path& folder, const State& checkpoint,
                    const base::StreamedArrays& streamed, bool keeps_previous);

/// Writes a checkpoint to a directory in which other processes may be writing older or newer ones, and then
/// removes all but the newest `keep`. Returns whether this checkpoint is now the newest. Throws like
/// replace_newest().
bool write_by_step(const std::filesystem::path& folder, const State& checkpoint,
                   const base::StreamedArrays& streamed, std::size_t keep);

/// Atomically replaces `to` with a hard link to `from`, or with a copy if links are not supported.
void link_as(const std::filesystem::path& from, const std::filesystem::path& to);

/// Removes all checkpoint-STEP.tutti files except the newest `kept`. Returns whether that has freed any
/// space.
bool remove_older(const std::filesystem::path& folder, std::size_t kept);

/// Removes the temporary files of writers that were killed. A caller without a lock that excludes other
/// writers must pass `idle_time`; only files that have not changed for that long are then removed.
void remove_unfinished(const std::filesystem::path& folder, std::optional<Seconds> idle_time = {});

/// A checkpoint that search() has found.
struct FoundCheckpoint {
  std::string path;
  State checkpoint;
  std::string warning;  ///< says which newer checkpoints are damaged; empty if none is
};

struct CheckpointSearch {
  std::optional<FoundCheckpoint> found;
  std::string damage;  ///< error message if the newest checkpoint is corrupt; else empty
};

/// Brings a State that has just been loaded to the current version of its format. Throws an Error if it is
/// not the kind of checkpoint that the caller can use.
using CheckpointCheck = std::function<void(State&)>;

/// Reads a checkpoint if there is one. `run` is either a checkpoint file, or the directory of a run, whose
/// newest undamaged checkpoint is used. With `known`, only checkpoints newer than that position are
/// considered, and a `run` that names a file is ignored.
CheckpointSearch search(const std::string& run, const CheckpointCheck& check,
                        std::optional<CheckpointPosition> known = {});

}  // namespace tutti::checkpoints
