#pragma once

#include <compare>
#include <cstdint>
#include <filesystem>
#include <optional>

#include "tutti/state.hpp"

namespace tutti::checkpoints {

/// Orders the checkpoints in a directory by age. File times cannot do that: clocks differ between nodes, and
/// a rank that was cut off may write an old step late.
struct CheckpointPosition {
  /// Higher for a run that has begun later, and for a run that has gone back to an earlier step.
  std::uint64_t run_number = 0;
  std::uint64_t step = 0;
  /// Whether the checkpoint has the averaged model with which an elastic run has ended. Such a checkpoint
  /// counts as newer than the checkpoint of a single replica at the same step.
  bool is_final = false;

  std::strong_ordering operator<=>(const CheckpointPosition&) const = default;
};

/// All that this layer knows about a checkpoint: its run, and its place in that run. These are the integers
/// "run_number", "step", "final", "run_id" and "overwrites", which mean the same in all versions of all
/// formats.
struct Label {
  CheckpointPosition position = {};
  std::uint64_t run_id = 0;  ///< a random number, or 0 if the run number identifies the run
  bool overwrites = false;   ///< whether the user has begun this run to replace the earlier ones

  bool is_same_run(const Label& other) const {
    if (run_id != 0 && other.run_id != 0) return run_id == other.run_id;
    return position.run_number == other.position.run_number;
  }

  /// Whether this run may delete the checkpoints of `other`, which is another run.
  bool replaces(const Label& other) const {
    return overwrites && other.position.run_number < position.run_number && !is_same_run(other);
  }

  std::strong_ordering operator<=>(const Label&) const = default;
};

Label label_of(const State& checkpoint);

/// Sets the entries that say which run a checkpoint belongs to. A run ID of 0 leaves that entry as it is.
void set_run(State& checkpoint, const Label& run);

/// Does not verify the checksum. Returns nothing if the file is missing, truncated or not a checkpoint.
/// Throws base::NewerFormat.
std::optional<Label> read_label(const std::filesystem::path& file);

}  // namespace tutti::checkpoints
