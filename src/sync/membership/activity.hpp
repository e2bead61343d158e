#pragma once

#include <cstdint>
#include <memory>
#include <mutex>
#include <string>

#include "base/clock.hpp"
#include "tutti/types.hpp"

namespace tutti::collectives {
class ProgressMonitor;
}

namespace tutti::membership {

/// What a process of an elastic run is doing. `tutti status` reads this record through the control port of
/// the process.
struct Activity {
  enum class Phase : std::uint8_t {
    joining,      ///< outside of the generation
    downloading,  ///< outside of the generation, and receiving the global model
    regrouping,   ///< in a roll call, or in the transfer of state that follows
    computing,    ///< in the program's own code
    exchanging,   ///< inside the Synchronizer, where it may wait for other members
    finishing,    ///< out of data, and waiting for the others to take their steps
  };

  Phase phase = Phase::joining;
  Seconds phase_time{0};  ///< the time in this phase; each step starts a new phase
  Seconds idle_time{0};   ///< the time since any member took a step or transferred data
  Seconds timeout{0};     ///< the timeout of collectives
  Rank ranks = 1;         ///< the number of ranks in the site
  Rank min_ranks = 1;     ///< see MembershipOptions
  std::uint64_t step = 0;
  std::uint64_t planned_steps = 0;  ///< 0 if unknown
  Seconds step_time{0};             ///< the program's compute time per step; 0 if unknown
  double pace = 1;
  std::uint64_t last_exchange = 0;  ///< the step at which the last merged exchange has begun
  std::uint64_t exchanges = 0;      ///< see SyncStatistics, also for the next two
  std::uint64_t exchanges_due = 0;
  std::uint64_t drops = 0;
  double transferred_bytes = 0;  ///< progress of the download, or of the collectives in flight
  double transfer_bytes = 0;     ///< the total size of that transfer; 0 if there is none
  bool is_uploading = false;     ///< whether a newcomer downloads from this process

  std::string encode() const;
  /// Throws InvalidArgument if encode() has not written the string.
  static Activity decode(const std::string& encoded);
};

/// Passes the Activity from the training thread to the thread of ControlEndpoint, which can therefore answer
/// even while training hangs. Thread-safe.
class SharedActivity {
 public:
  /// Calls change(activity) under the lock.
  template <class Change>
  void update(const Change& change) {
    const std::scoped_lock lock(mutex_);
    change(activity_);
  }

  void begin(Activity::Phase phase);
  /// From now on, read() takes the transfers and the idle time from this monitor of the generation's
  /// communicator. Pass null outside of a generation.
  void set_monitor(std::shared_ptr<const collectives::ProgressMonitor> monitor);

  Activity read() const;

 private:
  mutable std::mutex mutex_;
  Activity activity_;
  Seconds phase_began_ = base::SteadyClock().now();
  std::shared_ptr<const collectives::ProgressMonitor> monitor_;
};

}  // namespace tutti::membership
