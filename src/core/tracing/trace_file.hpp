#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <string_view>
#include <unordered_map>
#include <utility>

#include "base/non_copyable.hpp"
#include "base/trace.hpp"

namespace tutti::tracing {

/// A file in Chrome's trace format. After each call it is a complete JSON array, with one event in each line.
/// Several processes may append to it.
class TraceFile : private base::NonCopyable {
 public:
  /// Viewers cannot open larger files.
  static constexpr std::uint64_t max_bytes = std::uint64_t{1} << 30U;

  /// Opens the file, and creates missing folders. It is emptied unless it has a trace with this `start`, or
  /// one that another process is still writing. Throws SystemError.
  TraceFile(std::string path, double start);
  ~TraceFile();

  /// The date of the time 0, in seconds since 1970. It also identifies the trace.
  double start() const { return start_; }

  /// Appends the events, and one for each collective that all ranks have now reported, which names the last
  /// rank. No message is written as arriving before it was sent. Throws SystemError, and leaves the file as
  /// it was, if that fails or would exceed `max_bytes`.
  void append(base::TraceBatch batch);

 private:
  /// A collective that some ranks have reported.
  struct Arrivals {
    double first;
    base::TraceArrival last;
    std::int32_t count = 0;
  };

  void add_arrival(const base::TraceArrival& arrival, std::string& events);
  void add_message(base::TraceMessage message, std::string& events);
  base::TraceRows& rows_of(base::TraceProcess process);
  void begin();
  /// Returns where the last complete event ends.
  std::uint64_t end_of_events() const;
  std::string read_at(std::uint64_t offset, std::size_t max_bytes_read) const;
  /// Returns errno, or 0.
  int write_at(std::uint64_t offset, std::string_view bytes) const;
  [[noreturn]] void throw_write_error(int error) const;

  std::string path_;
  double start_;
  int descriptor_ = -1;
  std::map<std::pair<std::uint64_t, std::uint32_t>, Arrivals> incomplete_;  ///< by group and sequence
  /// By ID, the time of the arrow of each message of which only one end has been written.
  std::unordered_map<std::uint64_t, Seconds> unmatched_;
  std::map<base::TraceProcess, base::TraceRows> rows_;
};

}  // namespace tutti::tracing
