#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <optional>
#include <string>

#include "checkpoints/directory.hpp"
#include "synchronizer/checkpoint_contents.hpp"

namespace tutti::synchronizer {

/// Implements Synchronizer::checkpoint() and resume(). Only the run with the same `run_id` may write to the
/// directory again. Checkpoints are ordered by `run_number` first, so those written after going back count as
/// newer.
class Checkpointer {
 public:
  using Job = CheckpointJob;

  void save(const Job& job, const std::string& directory, const State& program_state);
  std::optional<State> resume(const Job& job, const std::string& directory);

 private:
  void require_own_directory(const Job& job, const std::filesystem::path& folder) const;
  void follow_later_checkpoint(const Job& job, const std::filesystem::path& folder);

  std::uint64_t run_id_ = 0;      ///< 0 before the first checkpoint, unless the run was resumed
  std::uint64_t run_number_ = 0;  ///< only the value on rank 0 is used
  bool has_resumed_ = false;      ///< whether resume() has returned, with or without a checkpoint
  /// The directories that this Synchronizer has resumed from or written to, each with the position of its
  /// newest checkpoint at that time. If the position has changed since, another job writes to the directory.
  std::map<std::filesystem::path, std::optional<checkpoints::CheckpointPosition>> known_;
};

}  // namespace tutti::synchronizer
