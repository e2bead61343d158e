#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <memory>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/clock.hpp"
#include "base/non_copyable.hpp"
#include "base/transfer_report.hpp"

namespace tutti::collectives {

class FailureDetector;
class Operation;

/// The timeout of a communicator and its internal parts, and the time of their last progress.
///
/// A timeout normally limits the duration of an operation. That does not suit training, where an exchange can
/// take an hour, and a fast rank can wait for many steps of a slow rank. While a ProgressTimeouts object
/// exists, the timeout therefore runs from the last progress of *any* rank. A rank makes progress when
/// 1. one of its operations advances, or a part of a long message arrives;
/// 2. it does work that other ranks may be waiting for, such as a training step; or
/// 3. NCCL or MPI runs one of its collectives, whose progress is invisible, for a plausible time.
///
/// Ranks learn of each other's progress from heartbeats. Once per interval, a rank that has news sends a
/// heartbeat to the ranks at distance 1, 2, 4, …, so the news reaches all waiting ranks in log n intervals.
/// Heartbeats are numbered like the events of a Lamport clock, and a rank passes each number on only once.
/// Old news can thus not circulate: when a rank hangs, the others soon wait too, and the timeout expires.
///
/// The monitor also adds up the calls that are in flight together, to report a long transfer.
class ProgressMonitor : private base::NonCopyable {
 public:
  /// Smaller calls are not part of a transfer, and so pay nothing for the reports.
  static constexpr std::uint64_t min_transfer_bytes = 4096;

  /// `detector` belongs to the communicator, and carries the heartbeats.
  ProgressMonitor(Seconds timeout, FailureDetector& detector, Seconds now)
      : timeout_(timeout), last_update_(now), carrier_(&detector), detectors_{&detector} {}

  // Any thread may call these functions.

  /// 0 means none.
  Seconds timeout() const { return timeout_; }

  void set_timeout(Seconds timeout) { timeout_ = timeout; }

  bool is_active() const { return users_.load(std::memory_order_relaxed) > 0; }

  /// Cause 1. The next update() reads the clock, so that short operations need not.
  void note_advance() { has_advanced_.store(true, std::memory_order_relaxed); }

  /// Cause 2.
  void note_work(Seconds now) { last_work_ = now; }

  /// The time of the last progress on this rank, and on any rank. Both may be late, but never early.
  Seconds last_own_progress(Seconds now) const;
  Seconds last_progress(Seconds now) const;
  /// Likewise on any rank, but it may be early, and is never late: a rank that hangs makes no update().
  Seconds last_recorded_progress() const;

  /// Declares that the next calls have this many bytes in all, and form one transfer. `what` is a string
  /// literal; if it is null, reports use the name of the first call. Pass 0 bytes after the last call.
  void expect(std::uint64_t bytes, const char* what = nullptr) {
    expected_name_ = what;
    expected_bytes_ = bytes;
  }

  /// Takes the bytes of a call off those that expect() has declared. Returns whether the call continues a
  /// declared transfer, and replaces `name` by the name of that transfer if it has one.
  bool count_call(std::uint64_t bytes, std::string_view& name);

  bool is_update_due(Seconds now) const;

  /// The completed and the total bytes of the calls in flight, as of the last update(). Zeros without any.
  std::pair<double, double> last_transfer() const {
    const double total = transfer_bytes_;
    return {total * transfer_fraction_, total};
  }

  // These functions need the progress lock.

  /// Exchanges heartbeats. Returns a line about a long transfer if one is due, and otherwise "".
  std::string update(Seconds now);

  /// Cause 3: assumes progress until `duration` has passed since an operation last advanced. The caller
  /// repeats this call for as long as it waits.
  void presume_progress(Seconds duration, Seconds now);

  /// Notes that a thread is blocked in an operation. Transfers that run beside the training are not reported.
  void note_wait() { is_awaited_ = true; }

  void begin_call(const Operation& operation, std::uint64_t bytes, std::string_view name,
                  bool continues_transfer, Seconds now);
  /// Does nothing for an operation without a begin_call().
  void end_call(const Operation* operation);

  /// Adds the detector of an internal part.
  void add(FailureDetector& detector) { detectors_.push_back(&detector); }

  /// Must be called before the transport of the communicator, or of a part, is destroyed.
  void remove(FailureDetector& detector);

 private:
  friend class ProgressTimeouts;

  struct OpenCall {
    const Operation* operation;
    std::uint64_t bytes;
  };

  struct Transfer {
    std::string name;
    base::TransferReport report{Seconds(0)};
    std::uint64_t completed_bytes = 0;
  };

  void exchange_heartbeats(Seconds now);
  std::string report_transfer(Seconds now, bool has_waited);

  static constexpr Seconds never{-1e18};

  std::atomic<Seconds> timeout_;
  std::atomic<int> users_ = 0;
  std::atomic<bool> has_advanced_ = false;  ///< since the last update
  std::atomic<Seconds> last_update_;
  std::atomic<Seconds> last_advance_ = never;
  std::atomic<Seconds> last_work_ = never;
  std::atomic<Seconds> last_presumption_ = never;
  std::atomic<Seconds> last_heartbeat_ = never;
  std::atomic<std::uint64_t> expected_bytes_ = 0;  ///< of calls that have not begun
  std::atomic<std::uint64_t> still_expected_ = 0;  ///< `expected_bytes_` after the last count_call()
  std::atomic<const char*> expected_name_ = nullptr;
  std::atomic<double> transfer_bytes_ = 0;
  std::atomic<double> transfer_fraction_ = 0;

  FailureDetector* carrier_;  ///< null after the communicator was destroyed
  std::vector<FailureDetector*> detectors_;
  std::uint64_t arriving_bytes_ = 0;    ///< at the last update
  std::uint32_t heartbeat_number_ = 0;  ///< the highest that this rank knows
  Seconds announced_progress_ = never;  ///< last_own_progress() at the last update
  bool is_awaited_ = false;             ///< since the last update
  std::deque<OpenCall> open_calls_;
  Transfer transfer_;  ///< to which the open calls belong
};

/// While this object exists, the timeout of a communicator counts a lack of progress; see ProgressMonitor.
class ProgressTimeouts : private base::NonCopyable {
 public:
  explicit ProgressTimeouts(std::shared_ptr<ProgressMonitor> monitor) : monitor_(std::move(monitor)) {
    ++monitor_->users_;
  }

  ~ProgressTimeouts() { --monitor_->users_; }

 private:
  std::shared_ptr<ProgressMonitor> monitor_;
};

}  // namespace tutti::collectives
