#include "bench/sites.hpp"

#include <fmt/ranges.h>

#include <algorithm>
#include <cstddef>
#include <map>
#include <utility>

#include "bench/transfers.hpp"
#include "collectives/communicator/state.hpp"

namespace tutti::bench {
namespace {

constexpr double min_ratio_of_rates = 4;

/// The measured rates between pairs of nodes.
class Rates {
 public:
  explicit Rates(const std::function<double(Rank, Rank)>& measure) : measure_(measure) {}

  double between(Rank lower, Rank higher) {
    const auto [known, is_new] = rates_.try_emplace({lower, higher});
    if (is_new) known->second = measure_(lower, higher);
    best_ = std::max(best_, known->second);
    return known->second;
  }

  double best() const { return best_; }

 private:
  const std::function<double(Rank, Rank)>& measure_;
  std::map<std::pair<Rank, Rank>, double> rates_;
  double best_ = 0;
};

/// Adds each node to the first site whose first node it reaches at `min_rate` or more, or else starts a new
/// site.
FoundSites group_nodes(Rank nodes, Rates& rates, double min_rate) {
  FoundSites found;
  for (Rank node = 0; node < nodes; ++node) {
    const auto home = std::ranges::find_if(found.nodes, [&](const std::vector<Rank>& site) {
      const double rate = rates.between(site.front(), node);
      if (rate < min_rate)
        found.fastest_between = std::max(found.fastest_between, rate);
      else if (found.slowest_inside == 0 || rate < found.slowest_inside)
        found.slowest_inside = rate;
      return rate >= min_rate;
    });
    if (home == found.nodes.end())
      found.nodes.push_back({node});
    else
      home->push_back(node);
  }
  return found;
}

Rank first_rank_of(const collectives::Topology& topology, Rank node) {
  return static_cast<Rank>(std::ranges::find(topology.node_of, node) - topology.node_of.begin());
}

/// Collective. Returns the higher rate of two transfers, since noise can only lower it. They are short,
/// because only a large ratio matters.
double measure_rate(Communicator& world, const base::Clock& clock, Rank sender, Rank receiver) {
  Transfer transfer{sender, receiver};
  measure_latencies(world, clock, {&transfer, 1}, Seconds(0));
  double rate = 0;
  for (int i = 0; i < 2; ++i) {
    measure_rates(world, clock, {&transfer, 1}, std::max(Seconds(0.03), 40 * transfer.latency));
    rate = std::max(rate, transfer.bytes_per_second);
  }
  return rate;
}

}  // namespace

FoundSites find_sites(Rank nodes, const std::function<double(Rank, Rank)>& rate) {
  // Find the fastest link first. Node 0 may be alone in its site, so also probe adjacent nodes, and all pairs
  // of the first few for round-robin placement.
  constexpr Rank first_few = 6;
  Rates rates(rate);
  for (Rank node = 1; node < nodes; ++node) {
    for (Rank other = node < first_few ? 0 : node - 1; other < node; ++other) rates.between(other, node);
  }
  while (true) {
    const double best = rates.best();
    FoundSites found = group_nodes(nodes, rates, best / min_ratio_of_rates);
    if (rates.best() == best) return found;
  }
}

FoundSites find_sites(Communicator& world, const base::Clock& clock) {
  const collectives::Topology& topology = collectives::state_of(world).topology();
  return find_sites(topology.nodes(), [&](Rank a, Rank b) { return measure_rate(world, clock, a, b); });
}

std::vector<std::string> advise_on_sites(Communicator& world, const FoundSites& found) {
  const collectives::Topology& topology = collectives::state_of(world).topology();
  const bool groups_nodes = !topology.inner.empty() && !topology.inner.back().is_of_nodes;
  const auto megabits = [](double rate) { return fmt::format("{:.0f} Mbit/s", rate * 8e-6); };
  if (found.nodes.size() == 1) {
    if (!groups_nodes) return {};
    return {fmt::format(
        "sites: all measured links have at least {}, and none is {} times as fast as another. Unset "
        "TUTTI_SITE, so that codecs compress between all nodes",
        megabits(found.slowest_inside), min_ratio_of_rates)};
  }
  const bool is_declared = groups_nodes && topology.inner.back().units == found.nodes;
  std::vector<std::string> lines{
      fmt::format("sites: the nodes form {} groups, with at least {} inside and at most {} between them. {}",
                  found.nodes.size(), megabits(found.slowest_inside), megabits(found.fastest_between),
                  is_declared ? "TUTTI_SITE says the same" : "Declare them, and tune again:")};
  if (is_declared) return lines;
  const std::vector<std::string> hosts = world.network().hosts;
  for (const std::vector<Rank>& site : found.nodes) {
    std::vector<std::string> names;
    for (const Rank node : site)
      names.push_back(hosts[static_cast<std::size_t>(first_rank_of(topology, node))]);
    lines.push_back(fmt::format("  TUTTI_SITE=site{} on {}", lines.size(), fmt::join(names, ", ")));
  }
  return lines;
}

}  // namespace tutti::bench
