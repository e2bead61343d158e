#pragma once

#include <compare>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/file.hpp"
#include "base/json.hpp"
#include "base/non_copyable.hpp"
#include "tutti/reducer.hpp"

namespace tutti::train {

/// The state of a run. If its results do not depend on time, a run that continues from it gives the same bits
/// as one without interruption.
///
/// If ranks have different states, the file also contains that of each rank: an array "rank 3" has the bytes
/// of a second checkpoint. The other arrays then describe one model for all ranks.
///
/// The file consists of:
/// - "TUTTICKP" (8 bytes), the version (u32), and the length of the header (u64)
/// - the header (JSON, padded with spaces to a multiple of 4 bytes) and all arrays (f32)
/// - a checksum of all preceding bytes (CRC-32, u32)
///
/// Numbers are little-endian.
struct Checkpoint {
  using Properties = std::vector<std::pair<std::string, std::string>>;

  std::uint64_t step = 0;  ///< number of completed steps
  /// Number of optimizer steps. It is larger than `step` if ranks contribute one by one. 0 if it is the same.
  std::uint64_t optimizer_steps = 0;
  /// Properties that must be equal in the run that continues: names and values as text, in a fixed order.
  Properties identity;
  /// Options of the run, as flags and values.
  Properties options = {};
  /// Tells how the data were read; see data::Format. It is for the use of the model, not for a run that
  /// continues.
  base::Json format = base::Json::object();
  /// Mean loss of the test samples after this step, and the lowest one of the run so far. Empty if unknown.
  std::optional<double> test_loss = {};
  std::optional<double> best_test_loss = {};
  /// Number of ranks whose states are in the file. 0 if all ranks have the same.
  Rank replicas = 0;
  /// Names and values of the parameters, the optimizer state and the state of the synchronization method.
  std::vector<std::pair<std::string, std::span<const float>>> arrays = {};

  /// Arrays that are not in the memory of this rank when the file is written. In the file they follow the
  /// others.
  struct RemoteArrays {
    std::vector<std::pair<std::string, std::uint64_t>> sizes = {};  ///< names and numbers of values
    std::function<void(const base::ByteWriter&)> read = {};         ///< passes on all values, in this order
  };

  RemoteArrays remote = {};
  /// State of the codec, such as residuals. Without a codec, its rank count is 0.
  ReducerState codec_state = {};
  /// Tells runs apart that have replaced each other in one folder: the later one has the higher number.
  std::uint64_t generation = 0;
  /// Whether one rank has written it after a failure, without state that only the others had.
  bool partial = false;
  /// The memory of `arrays` if decode() has returned this object. Otherwise it belongs to someone else.
  std::shared_ptr<const std::string_view> memory = {};
};

/// Orders the checkpoints of a folder by age. The times of files cannot: hosts have different clocks, and a
/// rank that was cut off may write an old step late.
struct CheckpointPosition {
  std::uint64_t generation = 0;
  std::uint64_t step = 0;

  std::strong_ordering operator<=>(const CheckpointPosition&) const = default;
};

inline CheckpointPosition position_of(const Checkpoint& checkpoint) {
  return {checkpoint.generation, checkpoint.step};
}

/// The contents of a checkpoint file, which are never copied as a whole. The checkpoint must exist as long as
/// this object.
class EncodedCheckpoint : private base::NonCopyable {
 public:
  explicit EncodedCheckpoint(const Checkpoint& checkpoint);

  /// Number of bytes, which is a multiple of 4.
  std::uint64_t size() const;
  /// Passes all bytes to `write`, piece by piece.
  void write(const base::ByteWriter& write) const;
  /// Returns all bytes as one text.
  std::string text() const;

 private:
  const Checkpoint& checkpoint_;
  std::string start_;  ///< everything before the arrays
};

/// Converts the contents of a file to a checkpoint, which refers to them. Throws InvalidArgument if they are
/// incomplete or damaged, or have another format or version. `path` is used only in the error message.
Checkpoint decode(const std::shared_ptr<const std::string_view>& contents, const std::string& path);
Checkpoint decode(std::string contents, const std::string& path);

/// Returns the values of an array. Nothing if there is no array of this name.
std::optional<std::span<const float>> find_array(const Checkpoint& checkpoint, std::string_view name);

/// Returns the value of an option in the run that wrote the checkpoint. Empty if it is unknown.
std::string option_in(const Checkpoint& checkpoint, std::string_view flag);

/// These functions read only the header, and verify nothing. They return nothing if the file is not a
/// checkpoint.
std::optional<CheckpointPosition> read_position(const std::string& path);
std::optional<std::uint64_t> read_step(const std::string& path);

/// Checks that a checkpoint belongs to the current run. Otherwise throws InvalidArgument that names `path`
/// and the first difference.
void require_same_identity(const Checkpoint& found, const Checkpoint& expected, const std::string& path);

}  // namespace tutti::train
