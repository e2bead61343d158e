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

/// Orders the checkpoints in a folder by age. File times cannot: clocks differ between hosts, and a
/// partitioned rank may write an old step late.
struct CheckpointPosition {
  /// Distinguishes runs that have replaced each other in one folder; a later run has a higher number.
  std::uint64_t run_number = 0;
  std::uint64_t step = 0;
  /// Whether it has the averaged model with which an elastic run has ended. That replaces a single replica of
  /// the same step.
  bool is_final = false;

  std::strong_ordering operator<=>(const CheckpointPosition&) const = default;
};

CheckpointPosition position_of(const State& checkpoint);

/// These three functions verify nothing. They return nothing if the file is not a checkpoint, or is cut
/// short.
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

/// Writes the newest checkpoint, for the only writer of a directory. With `keeps_previous`, the one that it
/// replaces stays under its step. Throws SystemError, and then all earlier checkpoints are intact.
void replace_newest(const std::filesystem::path& folder, const State& checkpoint,
                    const base::StreamedArrays& streamed, bool keeps_previous);

/// Writes a checkpoint while other processes may write older or newer ones, and then removes all but the
/// newest `keep`. Returns whether it has become the newest one. Throws like replace_newest().
bool write_by_step(const std::filesystem::path& folder, const State& checkpoint,
                   const base::StreamedArrays& streamed, std::size_t keep);

/// Atomically replaces `to` with a hard link to `from`, or with a copy if links are not supported.
void link_as(const std::filesystem::path& from, const std::filesystem::path& to);

/// Removes the older checkpoints except the `kept` newest of them. Returns whether that has made room.
bool remove_older(const std::filesystem::path& folder, std::size_t kept);

/// Removes the temporary files of killed writers. Unless the caller has a lock that excludes other writers,
/// it passes how long a file must have been left alone.
void remove_unfinished(const std::filesystem::path& folder, std::optional<Seconds> idle_time = {});

/// A checkpoint that was found by the name of its run.
struct FoundCheckpoint {
  std::string path;
  State checkpoint;
  std::string warning;  ///< says which newer checkpoints are damaged; empty if none is
};

struct CheckpointSearch {
  std::optional<FoundCheckpoint> found;
  std::string damage;  ///< error message if the newest checkpoint is corrupt; else empty
};

/// Throws an Error if a State is not the kind of checkpoint that the caller can use.
using CheckpointCheck = std::function<void(const State&)>;

/// Reads a checkpoint if there is one. `run` is its file, or the directory of a run, whose newest undamaged
/// one is used. Checkpoints up to the position `known` are ignored, and so is the file if one is known.
CheckpointSearch search(const std::string& run, const CheckpointCheck& check,
                        std::optional<CheckpointPosition> known = {});

}  // namespace tutti::checkpoints
