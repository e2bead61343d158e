#pragma once

#include <functional>
#include <string_view>
#include <vector>

#include "mutex.hpp"

namespace tutti::pytorch {

/// Scope guard like Group::Busy, for a wait that belongs to no process group. The watcher of Ctrl-C calls
/// `abort`, possibly just after the wait has ended. Call watch_interrupts() first.
class InterruptibleWait {
 public:
  using Abort = std::function<void(std::string_view reason)>;

  explicit InterruptibleWait(Abort abort);
  InterruptibleWait(const InterruptibleWait&) = delete;
  InterruptibleWait& operator=(const InterruptibleWait&) = delete;
  ~InterruptibleWait();

  /// Starts an empty list of waits. Each process needs it once, also a forked child.
  static void begin_list();
  /// Returns the functions that abort the waits that began at `time` or earlier.
  static std::vector<Abort> aborts_of_waits_since(Clock::time_point time);
};

}  // namespace tutti::pytorch
