#pragma once

#include <functional>
#include <string>
#include <vector>

#include "base/clock.hpp"
#include "tutti/communicator.hpp"

namespace tutti::bench {

/// Nodes with much faster links among each other than to the other nodes.
struct FoundSites {
  std::vector<std::vector<Rank>> nodes;  ///< of each site, in ascending order
  double slowest_inside = 0;             ///< bytes per second; 0 if each site has one node
  double fastest_between = 0;            ///< bytes per second; 0 if there is one site
};

/// Groups the nodes that have at least a quarter of the best rate between any two. At a smaller ratio, sites
/// cost more than they save, since no codec compresses inside them.
///
/// `rate(a, b)` measures the bytes per second between two nodes. It is called at most once for a pair, and
/// for a number of pairs that grows with the nodes times the sites.
FoundSites find_sites(Rank nodes, const std::function<double(Rank, Rank)>& rate);

/// Collective. Does the same with short transfers between the first ranks of two nodes at a time.
FoundSites find_sites(Communicator& world, const base::Clock& clock);

/// Returns lines that say how to declare these sites, or that the declared ones fit. Empty for a job that
/// neither has sites nor needs them.
std::vector<std::string> advise_on_sites(Communicator& world, const FoundSites& found);

}  // namespace tutti::bench
