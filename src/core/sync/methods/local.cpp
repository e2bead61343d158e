#include "sync/policy.hpp"

namespace tutti::sync {

/// Local SGD: each rank takes `period` steps of its own, and then the replicas are averaged. The first
/// `warmup` steps are those of bsp (post-local SGD).
///
/// With outer-lr != 1 or outer-momentum > 0, the mean of the replicas defines the direction of an outer step
/// from the previous common parameters x: u = outer-momentum · u + (mean - x), x += outer-lr · u. This is
/// SlowMo, and with nesterov=on the outer step of DiLoCo. period=1 gives exactly the results of bsp with
/// payload=parameters.
std::vector<Phase> make_local(Setup& setup) {
  constexpr std::uint64_t most = 1'000'000'000;
  const std::uint64_t period = setup.options.number("period", 8, 1, most);
  const std::uint64_t warmup = setup.options.number("warmup", 0, 0, most);
  Center::Options outer;
  outer.rate = static_cast<float>(setup.options.real("outer-lr", 1, 0, 100));
  outer.momentum = static_cast<float>(setup.options.real("outer-momentum", 0, 0, 0.9999));
  outer.nesterov = setup.options.flag("nesterov", false);
  const Phase averaging{.first_step = warmup,
                        .policy = LockstepPolicy{.payload = Payload::parameters,
                                                 .exchanges = every(period, warmup),
                                                 .momentum = momentum_from(setup.options),
                                                 .center = Center(outer)}};
  if (warmup == 0) return {averaging};
  return {Phase{.policy = LockstepPolicy{}}, averaging};
}

}  // namespace tutti::sync
