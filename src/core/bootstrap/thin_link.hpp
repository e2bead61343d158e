#pragma once

#include <algorithm>
#include <mutex>
#include <string>
#include <vector>

#include "base/clock.hpp"

namespace tutti::bootstrap {

/// The last long link whose rate has taken this process seconds to measure. An elastic run forms a group at
/// each change of members, and must not stop for that each time. But links change, so the result expires.
class ThinLink {
 public:
  /// Returns the time of the long messages if at least two of the hosts were on that link, and otherwise 0.
  Seconds time_between(const std::vector<std::string>& hosts, Seconds now) {
    const std::scoped_lock lock(mutex_);
    const auto is_known = [this](const std::string& host) { return std::ranges::count(hosts_, host) > 0; };
    return now < expires_at_ && std::ranges::count_if(hosts, is_known) >= 2 ? time_ : Seconds(0);
  }

  /// `time` must be a new measurement. A reused one would never expire, and spread to other hosts.
  void note(const std::vector<std::string>& hosts, Seconds time, Seconds now) {
    if (time < Seconds(2)) return;
    const std::scoped_lock lock(mutex_);
    hosts_ = hosts;
    time_ = time;
    expires_at_ = now + lifetime;
  }

 private:
  static constexpr Seconds lifetime{600};

  std::mutex mutex_;
  std::vector<std::string> hosts_;
  Seconds time_{0};
  Seconds expires_at_{0};
};

}  // namespace tutti::bootstrap
