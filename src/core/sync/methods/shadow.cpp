#include <array>

#include "sync/policy.hpp"

namespace tutti::sync {

/// Background averaging: ranks train without waiting, while their parameters are averaged again and again, as
/// often as the network allows. After each average, a replica moves by the fraction `alpha` towards a center.
/// - merge=average (S-MA): the center is the mean of the replicas.
/// - merge=easgd: the center moves to the mean by the fraction `rate`, by default 0.5.
/// - merge=bmuf: the center moves to the mean with learning rate `rate`, by default 1, and momentum `block`,
///   by default 0.5.
/// `max-staleness` is the number of steps after which a rank waits for its last contribution to be merged.
/// Without this limit, replicas drift apart if steps are much faster than the network.
///
/// The paper's background thread reads parameters while they change. Here it receives them between two steps,
/// so that a run can be replayed. With max-staleness=0 and alpha=1, it gives exactly the results of bsp with
/// payload=parameters.
std::vector<Phase> make_shadow(Setup& setup) {
  const std::string merge = setup.options.choice("merge", {"average", "bmuf", "easgd"});
  Center::Options center;
  center.pull = static_cast<float>(setup.options.real("alpha", 0.5, 1e-6, 1));
  if (merge != "average")
    center.rate = static_cast<float>(setup.options.real("rate", merge == "easgd" ? 0.5 : 1, 1e-6, 10));
  if (merge == "bmuf") center.momentum = static_cast<float>(setup.options.real("block", 0.5, 0, 0.9999));
  BackgroundPolicy policy{.center = Center(center)};
  policy.max_staleness = setup.options.number("max-staleness", 16, 0, 1'000'000'000);
  // A round for each single step would keep the processor busy, and replicas would follow one rank.
  policy.quorum = policy.max_staleness == 0 ? setup.ranks : (setup.ranks + 1) / 2;
  return {{.policy = std::move(policy)}};
}

}  // namespace tutti::sync
