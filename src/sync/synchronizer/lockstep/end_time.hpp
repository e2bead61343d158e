#pragma once

#include <atomic>
#include <memory>
#include <vector>

#include "base/clock.hpp"
#include "collectives/progress_engine.hpp"
#include "tutti/communicator.hpp"

namespace tutti::synchronizer {

using AsyncCalls = std::vector<std::shared_ptr<collectives::AsyncOperation>>;

/// Records the time at which a set of asynchronous collectives completes, which may be several steps before
/// the caller waits for them. The progress engine polls a separate operation for this purpose, so collectives
/// that nobody times never read the clock.
class EndTime {
 public:
  EndTime(Communicator& world, AsyncCalls calls);

  /// Returns the time of completion. Wait for the collectives first.
  Seconds get() const;

 private:
  std::shared_ptr<std::atomic<Seconds>> end_ = std::make_shared<std::atomic<Seconds>>(Seconds::max());
  std::shared_ptr<void> watching_;  ///< cancels the operation, which would otherwise keep the engine alive
};

}  // namespace tutti::synchronizer
