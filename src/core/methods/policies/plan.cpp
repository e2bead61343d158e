#include "methods/policies/plan.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstdint>
#include <optional>

namespace tutti::methods {
namespace {

/// An exchange that runs behind further steps may use this fraction of their time. The rest absorbs noise.
constexpr double link_utilization = 0.8;
/// In bsp, the loss in each step is worth this many times PlanningPolicy::overhead.
constexpr double worth_of_bsp = 3;
constexpr double usual_density = 0.15;
constexpr std::uint64_t usual_block = 8192;

struct Speeds {
  explicit Speeds(const std::vector<double>& seconds)
      : fastest(std::ranges::min(seconds)), slowest(std::ranges::max(seconds)) {
    double rate = 0;
    for (const double each : seconds) rate += 1 / each;
    mean = static_cast<double>(seconds.size()) / rate;
  }

  double fastest;
  double slowest;
  double mean;  ///< the time of a step of all ranks if none waits for another
};

std::optional<std::string> plan_bsp(const Job& job, const PlanningPolicy& policy, const Speeds& speeds) {
  if (!job.has_equal_replicas) return {};
  const auto overhead = [&](const CodecCost& codec) {
    return (job.allreduce_seconds(codec.bytes) + codec.seconds * job.parameters) / speeds.slowest;
  };
  const double waiting = policy.may_skip_steps ? speeds.slowest / speeds.mean - 1 : 0;
  const std::array names{"bsp", "bsp+int8", "bsp+int4"};
  const std::array overheads{overhead({}), overhead(job.int8), overhead(job.int4)};
  // A coarser codec must save a noticeable part of the step.
  const double accepted = std::max(policy.overhead, std::ranges::min(overheads) + policy.overhead / 2);
  std::size_t chosen = 0;
  while (overheads[chosen] > accepted) ++chosen;
  if (overheads[chosen] + waiting > worth_of_bsp * policy.overhead) return {};
  return names[chosen];
}

/// Bits for each parameter in blocktopk with values=2bit: an entry has a value and the low bits of its index,
/// the high bits are coded in unary, and a block has a header.
double sparse_bits(double density, std::uint64_t block) {
  constexpr double header_bits = 48;
  const double low_bits = std::floor(-std::log2(density));
  return density * (3 + low_bits) + std::exp2(-low_bits) + header_bits / static_cast<double>(block);
}

/// A codec for fragments of some size.
struct Encoding {
  std::string suffix;  ///< of the plan
  CodecCost cost;
};

/// The settings of local SGD for one job.
class LocalPlans {
 public:
  LocalPlans(const Job& job, const PlanningPolicy& policy, const Speeds& speeds)
      : job_(job),
        policy_(policy),
        is_paced_(policy.may_skip_steps && speeds.slowest > 1.25 * speeds.fastest),
        step_(is_paced_ ? speeds.fastest : speeds.slowest),
        slowness_(speeds.slowest / step_) {}

  /// Without a codec, the whole exchange must be short, since int4 would learn as well.
  std::optional<std::string> dense(std::uint64_t period) const {
    if (job_.allreduce_seconds(4) > policy_.overhead * seconds_of(period)) return {};
    return fit(period, [](std::uint64_t) { return Encoding{}; });
  }

  std::optional<std::string> int4(std::uint64_t period) const {
    return fit(period, [&](std::uint64_t) { return Encoding{"+int4", job_.int4}; });
  }

  std::optional<std::string> sparse(std::uint64_t period, double density) const {
    return fit(period, [&](std::uint64_t fragments) { return sparse_encoding(density, fragments); });
  }

  /// For a link that nothing fits. If the reason is its latency, fewer bytes would not help.
  std::string last_resort(std::uint64_t period, double density) const {
    const bool is_latency_bound = job_.allreduce_seconds(job_.int4.bytes) <= 2 * job_.latency;
    return text_of(period, 1, period, is_latency_bound ? "+int4" : sparse_encoding(density, 1).suffix);
  }

 private:
  double seconds_of(std::uint64_t steps) const { return static_cast<double>(steps) * step_; }

  /// Between two members, owners would select a second time, and save no bytes. Among more, each needs a few
  /// blocks of a fragment, or the links of some would carry most of it.
  Encoding sparse_encoding(double density, std::uint64_t fragments) const {
    constexpr std::uint64_t min_block = 256;
    const auto slice = static_cast<std::uint64_t>(job_.parameters / job_.members) / fragments;
    const std::uint64_t block =
        job_.members <= 2 ? usual_block : std::clamp(std::bit_floor(slice / 4), min_block, usual_block);
    return {fmt::format("+blocktopk:values=2bit:density={}{}{}", density,
                        block < usual_block ? fmt::format(":block={}", block) : "",
                        job_.members == 2 ? ":sum=everywhere" : ""),
            {job_.sparse.bytes * sparse_bits(density, block) / sparse_bits(usual_density, usual_block),
             job_.sparse.seconds}};
  }

  /// A step of delay costs about as much loss as two more steps of period. So this takes as many fragments as
  /// the latency allows, and the least delay that covers one of them.
  template <class Encode>
  std::optional<std::string> fit(std::uint64_t period, const Encode& encoding_for) const {
    constexpr std::uint64_t max_fragments = 16;
    constexpr double min_slice =
        2048;  // parameters for each member; in fewer, headers outweigh sparse values
    for (std::uint64_t fragments = std::min(period, max_fragments); fragments > 0; fragments /= 2) {
      if (fragments > 1 && job_.parameters < min_slice * job_.members * static_cast<double>(fragments))
        continue;
      const auto [codec, cost] = encoding_for(fragments);
      const double encoding = cost.seconds * job_.parameters;
      if (encoding > policy_.overhead * seconds_of(period)) return {};
      const double transfer = job_.allreduce_seconds(cost.bytes) - job_.latency + encoding;
      const std::uint64_t interval = period / fragments;
      const double exchange = job_.latency + transfer / static_cast<double>(fragments);
      // A slow rank must fit a whole step between a merge and the time at which the next one is due.
      const double slack = is_paced_ ? std::max(1.0, 1.25 * slowness_ - static_cast<double>(interval)) : 0;
      const bool is_negligible = exchange <= policy_.overhead / 4 * seconds_of(interval);
      const double delay = std::ceil((is_negligible ? 0 : exchange / (link_utilization * step_)) + slack);
      if (delay <= static_cast<double>(interval))
        return text_of(period, fragments, static_cast<std::uint64_t>(delay), codec);
    }
    return {};
  }

  std::string text_of(std::uint64_t period, std::uint64_t fragments, std::uint64_t delay,
                      std::string_view codec) const {
    return fmt::format("local:period={}:fragments={}:delay={}:outer-momentum=auto{}{}", period, fragments,
                       delay, is_paced_ ? ":pace=auto" : "", codec);
  }

  const Job& job_;
  const PlanningPolicy& policy_;
  bool is_paced_;
  double step_;  ///< seconds of a step of the run
  double slowness_;
};

}  // namespace

// The order of the settings is that of their losses with eight replicas; see docs/methods.md. For the same
// bytes, a short period with few values beats a long one with all, down to the usual density.
std::string plan_for(const Job& job, const PlanningPolicy& policy) {
  const Speeds speeds(job.step_seconds);
  if (const auto plan = plan_bsp(job, policy, speeds)) return *plan;
  const LocalPlans local(job, policy, speeds);
  // Replicas that hardly ever meet learn no more than one alone, so a short run waits instead.
  constexpr std::uint64_t min_periods = 16;
  const std::uint64_t max_period = std::clamp<std::uint64_t>(
      std::bit_floor(policy.steps > 0 ? policy.steps / min_periods : 1024), 16, 1024);
  const std::uint64_t long_period = std::min<std::uint64_t>(64, max_period);
  constexpr double min_density = 0.01;
  for (std::uint64_t period = 4; period <= max_period; period *= 2) {
    if (const auto plan = local.dense(period)) return *plan;
    if (const auto plan = local.int4(period)) return *plan;
    for (const double density : {0.3, usual_density, 0.08, 0.04, 0.02, min_density}) {
      if (density < usual_density && period < long_period) break;
      if (const auto plan = local.sparse(period, density)) return *plan;
    }
  }
  return local.last_resort(max_period, min_density);
}

}  // namespace tutti::methods
