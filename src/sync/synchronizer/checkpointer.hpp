#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <optional>
#include <string>

#include "checkpoints/store.hpp"
#include "synchronizer/checkpoint_contents.hpp"

namespace tutti::synchronizer {

/// Implements Synchronizer::checkpoint() and resume(). It decides which run this Synchronizer belongs to, and
/// leaves the files to the layer `checkpoints` and their contents to checkpoint_contents.hpp.
class Checkpointer {
 public:
  using Job = CheckpointJob;

  void save(const Job& job, const std::string& directory, const State& program_state);
  std::optional<State> resume(const Job& job, const std::string& directory);

  /// Whether a worker has called resume(), and has yet to pass after_join().
  bool awaits_join() const { return !unchecked_.empty(); }

  /// Throws InvalidArgument if the worker's directory points to a later step than the other workers have
  /// supplied. Collective.
  void after_join(Communicator& ranks, std::uint64_t step);

 private:
  checkpoints::Store& own_store(const Job& job, const std::filesystem::path& folder);
  void follow_later_checkpoint(const Job& job, const std::filesystem::path& folder);

  /// The run ID is 0 before the first checkpoint, unless the run was resumed. The run number grows when the
  /// run goes back to an earlier step, and only its value on rank 0 is used.
  checkpoints::Label run_;
  bool has_resumed_ = false;  ///< whether resume() has returned, with or without a checkpoint
  std::string unchecked_;     ///< the directory that a worker has resumed from, until after_join()
  /// The directories that this Synchronizer has resumed from or written to.
  std::map<std::filesystem::path, checkpoints::Store> stores_;
};

}  // namespace tutti::synchronizer
