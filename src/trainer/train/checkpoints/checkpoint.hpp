#pragma once

#include <compare>
#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

#include "tutti/state.hpp"

/// A checkpoint is the State of a run. If its results do not depend on time, a run that continues from it
/// gives the same bits as one without interruption. docs/training-reference.md lists the entries.
namespace tutti::train {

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

/// Checks the types of all entries that ranks read without agreeing on errors. Throws InvalidArgument.
void require_checkpoint(const State& state);

/// Adds the state of the gradient codec, which is empty if there is none.
void add_codec_state(State& checkpoint, State codec);

/// Returns the value of an option in the run that wrote the checkpoint. Empty if it is unknown.
std::string option_in(const State& checkpoint, std::string_view flag);

/// These functions verify nothing. They return nothing if the file is not a checkpoint, or is cut short.
std::optional<CheckpointPosition> read_position(const std::string& path);
std::optional<std::uint64_t> read_step(const std::string& path);

/// Checks that a checkpoint belongs to the current run. Otherwise throws InvalidArgument that names `path`
/// and the first difference.
void require_same_identity(const State& found, const State& expected, const std::string& path);

}  // namespace tutti::train
