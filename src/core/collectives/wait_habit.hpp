#pragma once

#include <algorithm>
#include <atomic>

#include "base/clock.hpp"

namespace tutti::collectives {

/// Learns whether the program waits for its asynchronous calls right after starting them, as PyTorch does for
/// every blocking call. Waking the background thread for such a call gains nothing: it takes longer than a
/// short call, and on a rank that is bound to one core, the thread preempts the caller.
///
/// Any thread may call these functions. A lost update only makes the guess worse.
class WaitHabit {
 public:
  bool waits_at_once() const { return prompt_returns_.load(relaxed) >= convincing_returns; }

  /// The program returns to its own code while a call is unfinished.
  /// Once the habit is known, only some absences are timed, because reading the clock takes a tenth of a
  /// short call.
  void note_departure() {
    const unsigned number = departures_.load(relaxed);
    departures_.store(number + 1, relaxed);
    if (number % timed_one_in == 0 || !waits_at_once())
      departure_.store(base::SteadyClock().now().count(), relaxed);
  }

  /// The program is back, to wait or to start a further call.
  void note_return() {
    const double departure = departure_.load(relaxed);
    if (departure == 0) return;
    departure_.store(0, relaxed);
    if (base::SteadyClock().now() - Seconds(departure) > longest_prompt_absence) return forget();
    prompt_returns_.store(std::min(convincing_returns, prompt_returns_.load(relaxed) + 1), relaxed);
  }

  void forget() { prompt_returns_.store(0, relaxed); }

 private:
  static constexpr auto relaxed = std::memory_order_relaxed;
  static constexpr Seconds longest_prompt_absence{20e-6};
  /// More than the blocking calls that a training step usually makes between two backward passes.
  static constexpr int convincing_returns = 16;
  static constexpr unsigned timed_one_in = 7;

  std::atomic<double> departure_ = 0;  ///< in seconds; 0 while the program is not away
  std::atomic<unsigned> departures_ = 0;
  std::atomic<int> prompt_returns_ = 0;  ///< in a row
};

}  // namespace tutti::collectives
