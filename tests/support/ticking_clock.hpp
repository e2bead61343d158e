#pragma once

#include <atomic>

#include "base/scheduler.hpp"

namespace tutti {

/// A fake clock that advances by one second on every call of now(). Thread-safe.
class TickingClock final : public base::Scheduler {
 public:
  Seconds now() const override { return Seconds(static_cast<double>(++calls_)); }

 private:
  mutable std::atomic<int> calls_ = 0;
};

}  // namespace tutti
