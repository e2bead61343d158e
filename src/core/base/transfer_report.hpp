#pragma once

#include <string>
#include <string_view>

#include "base/clock.hpp"

namespace tutti::base {

/// The lines that tell a waiting user how far a transfer has come. The pause between two lines doubles, up to
/// five minutes.
class TransferReport {
 public:
  static constexpr Seconds default_delay{30};

  /// The wait begins at `now`, with `done` bytes. The first line is due after `delay`.
  explicit TransferReport(Seconds now, double done = 0, Seconds delay = default_delay)
      : last_time_(now), last_done_(done), pause_(delay) {}

  bool is_due(Seconds now) const { return now >= last_time_ + pause_; }

  /// Returns a line such as "long transfer (changes): 1.0 GiB of 4.0 GiB, 25 %, about 1 min 30 s to go". The
  /// estimate uses the rate since the previous line.
  std::string next_line(Seconds now, std::string_view what, double done, double total);

 private:
  Seconds last_time_;
  double last_done_;
  Seconds pause_;
};

/// Rounds up and formats, as in "45 s", "3 min 20 s", "2 h 5 min" or "3 d 4 h".
std::string duration_text(Seconds duration);

}  // namespace tutti::base
