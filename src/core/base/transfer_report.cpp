#include "base/transfer_report.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "base/host.hpp"

namespace tutti::base {

std::string TransferReport::next_line(Seconds now, std::string_view what, double done, double total) {
  constexpr Seconds longest_pause{300};
  std::string line = fmt::format("long transfer ({}): {} of {}, {:.0f} %", what, text_of_bytes(done),
                                 text_of_bytes(total), std::floor(100 * done / total));
  if (done > last_done_) {
    const Seconds left = (now - last_time_) * (total - done) / (done - last_done_);
    line += fmt::format(", about {} to go", duration_text(left));
  }
  last_time_ = now;
  last_done_ = done;
  pause_ = std::min(2 * pause_, longest_pause);
  return line;
}

std::string duration_text(Seconds duration) {
  const double seconds = std::ceil(duration.count());
  const double minutes = std::ceil(seconds / 60);
  const double hours = std::ceil(minutes / 60);
  const auto in_two_units = [](double count, double ratio, std::string_view large, std::string_view small) {
    return fmt::format("{:.0f} {} {:.0f} {}", std::floor(count / ratio), large, std::fmod(count, ratio),
                       small);
  };
  if (seconds < 60) return fmt::format("{:.0f} s", seconds);
  if (seconds < 3600) return in_two_units(seconds, 60, "min", "s");
  if (minutes < 24 * 60) return in_two_units(minutes, 60, "h", "min");
  return in_two_units(hours, 24, "d", "h");
}

}  // namespace tutti::base
