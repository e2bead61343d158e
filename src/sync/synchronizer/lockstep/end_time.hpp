#pragma once

#include <atomic>
#include <memory>
#include <vector>

#include "base/clock.hpp"
#include "tutti/communicator.hpp"

namespace tutti::synchronizer {

using AsyncCalls = std::vector<std::shared_ptr<collectives::AsyncOperation>>;

/// Notes when some asynchronous calls end, which may be steps before anybody waits for them. The progress
/// engine polls it like a call, so calls that nobody times need not read the clock.
class EndTime {
 public:
  EndTime(Communicator& world, AsyncCalls calls);

  /// Call it after waiting for the calls.
  Seconds get() const;

 private:
  std::shared_ptr<std::atomic<Seconds>> end_ = std::make_shared<std::atomic<Seconds>>(Seconds::max());
  Work watching_;
};

}  // namespace tutti::synchronizer
