#pragma once

#include <algorithm>
#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "base/clock.hpp"
#include "bootstrap/job.hpp"

/// What a process remembers of its measurements of networks. Links change, so results expire. Note only new
/// measurements: a reused one would never expire, and spread to other hosts.
///
/// The locks are never waited for, since a forked child may have inherited one from a thread that it lacks.
namespace tutti::bootstrap {

inline constexpr Seconds measurement_lifetime{600};

/// Complete results, for the same hosts or fewer. PyTorch programs form dozens of groups on the same hosts,
/// and a measurement takes ten round trips.
class MeasuredNetworks {
 public:
  /// Addresses of hosts. They identify the network, too.
  using Hosts = std::set<std::string>;

  std::optional<NetworkCost> find(const Hosts& hosts, Seconds now) {
    const std::unique_lock lock(mutex_, std::try_to_lock);
    if (!lock) return std::nullopt;
    std::erase_if(all_, [now](const auto& known) { return now >= known.second.expires_at; });
    const auto found = std::ranges::find_if(
        all_, [&](const auto& known) { return std::ranges::includes(known.first, hosts); });
    return found == all_.end() ? std::nullopt : std::optional(found->second.cost);
  }

  void note(const Hosts& hosts, const NetworkCost& cost, Seconds now) {
    if (const std::unique_lock lock(mutex_, std::try_to_lock); lock)
      all_.insert_or_assign(hosts, Result{cost, now + measurement_lifetime});
  }

 private:
  struct Result {
    NetworkCost cost;
    Seconds expires_at;
  };

  std::mutex mutex_;
  std::map<Hosts, Result> all_;
};

/// The last long link whose rate has taken this process seconds to measure. An elastic run must not stop for
/// that whenever a new host joins.
class ThinLink {
 public:
  /// Returns the time of the long messages if at least two of the hosts were on that link, and otherwise 0.
  Seconds time_between(const std::vector<std::string>& hosts, Seconds now) {
    const std::unique_lock lock(mutex_, std::try_to_lock);
    const auto is_known = [this](const std::string& host) { return std::ranges::count(hosts_, host) > 0; };
    return lock && now < expires_at_ && std::ranges::count_if(hosts, is_known) >= 2 ? time_ : Seconds(0);
  }

  void note(const std::vector<std::string>& hosts, Seconds time, Seconds now) {
    const std::unique_lock lock(mutex_, std::try_to_lock);
    if (!lock || time < Seconds(2)) return;
    hosts_ = hosts;
    time_ = time;
    expires_at_ = now + measurement_lifetime;
  }

 private:
  std::mutex mutex_;
  std::vector<std::string> hosts_;
  Seconds time_{0};
  Seconds expires_at_{0};
};

}  // namespace tutti::bootstrap
