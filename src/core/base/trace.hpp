#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <mutex>
#include <string>
#include <string_view>
#include <vector>

#include "base/clock.hpp"
#include "base/non_copyable.hpp"

/// Records what a process does, as events in Chrome's trace format; docs/reference/tracing.md lists them.
/// tracing/tracing.hpp aligns the clocks, and brings the events of all processes into one file.
namespace tutti::base {

/// Identifies a process in a trace: the `pid` of its events.
using TraceProcess = std::int32_t;

/// The `cat` of events. A viewer shows them in this order.
enum class TraceCategory : std::uint8_t { step, pause, exchange, bucket, collective, late, phase, message };

/// A time interval with a name.
struct TraceSpan {
  TraceCategory category;
  std::string_view name;
  Seconds begin;
  Seconds end;
  std::string_view args = {};  ///< the members of a JSON object, without its braces
};

/// Returns a string as a JSON value.
std::string json_string(std::string_view text);

/// Writes the events of one process. Viewers require that the spans of a row do not overlap, so each span
/// goes to the first row of its category that is free.
class TraceRows {
 public:
  /// The writer of the file adds spans to other processes, and uses rows from this one on for them.
  static constexpr int first_row_of_writer = 50'000;

  explicit TraceRows(TraceProcess process, int first_row = 0) : process_(process), first_row_(first_row) {}

  /// Appends the event to `events`. Each event begins with a comma and a line break.
  void append(const TraceSpan& span, std::string& events);
  /// Returns a row for a span that is written later. Appends the name of a new row to `events`.
  int reserve(TraceCategory category, Seconds begin, Seconds end, std::string& events);

 private:
  TraceProcess process_;
  int first_row_;
  /// For each category and row, the end of the last span in nanoseconds.
  std::array<std::vector<std::int64_t>, static_cast<std::size_t>(TraceCategory::message) + 1> ends_;
};

/// The start of a collective on one rank. The process that writes the file finds the last rank from these.
struct TraceArrival {
  std::uint64_t group;
  std::uint32_t sequence;
  std::int32_t ranks;  ///< of the group
  TraceProcess process;
  std::int32_t rank;  ///< by which the trace names the process
  double seconds;     ///< on the aligned clock
};

/// One end of a message. The process that writes the file sees both ends, and keeps them in causal order.
struct TraceMessage {
  /// The span lasts this much longer than the event, because an arrow belongs to the span that contains it.
  static constexpr Seconds padding{5e-9};

  std::uint64_t id;  ///< the same at both ends
  std::uint64_t bytes;
  Seconds begin;
  Seconds end;
  TraceProcess peer;
  std::int32_t is_send;      ///< 32 bits, so that the struct is sent without uninitialized bytes
  TraceProcess process = 0;  ///< set by Trace
  std::int32_t row = 0;      ///< set by Trace

  /// An arrow leads from the start of the send to the end of the receive.
  Seconds arrow() const { return is_send != 0 ? begin : end; }

  /// Appends the span and its end of the arrow. `correction` is the time by which the arrow was moved.
  void append_to(std::string& events, Seconds correction) const;
};

/// What has been recorded, but not yet written.
struct TraceBatch {
  std::string events;
  std::vector<TraceArrival> arrivals = {};
  std::vector<TraceMessage> messages = {};

  bool empty() const { return events.empty() && messages.empty(); }
};

/// The recorder of one process. Timestamps come from now(). Thread-safe; no call waits for a file or the
/// network.
class Trace : private NonCopyable {
 public:
  /// `offset` is added to the local clock to get the aligned one.
  Trace(TraceProcess process, std::int32_t rank, Seconds offset);

  static Seconds now() { return SteadyClock().now(); }

  TraceProcess process() const { return process_; }

  Seconds offset() const { return offset_; }

  void set_offset(Seconds offset) { offset_ = offset; }

  void add(const TraceSpan& span);
  /// Like add(), and reports the start time to the collector, which finds the straggler of each collective.
  void add_collective(const TraceSpan& span, std::uint64_t group, std::uint32_t sequence, std::int32_t ranks);
  void add_message(TraceMessage message);
  /// Records a metadata event, which has no timestamp. `args` is as in TraceSpan.
  void add_metadata(std::string_view name, std::string_view args);
  /// Adds what another process has recorded.
  void add(const TraceBatch& batch);

  /// Removes and returns everything so far.
  TraceBatch take();

  /// Returns the number of events that were dropped, because take() was not called in time.
  std::uint64_t dropped() const { return dropped_; }

  /// Ignores all further events.
  void stop() { is_stopped_ = true; }

 private:
  /// Call it under the mutex.
  bool has_room();
  TraceSpan aligned(TraceSpan span) const;

  const TraceProcess process_;
  const std::int32_t rank_;
  std::atomic<Seconds> offset_;
  std::atomic<bool> is_stopped_ = false;
  std::atomic<std::uint64_t> dropped_ = 0;
  std::mutex mutex_;  ///< guards the members below
  TraceRows rows_{process_};
  TraceBatch batch_;
};

}  // namespace tutti::base
