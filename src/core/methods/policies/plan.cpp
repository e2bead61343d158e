#include "methods/policies/plan.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstdint>
#include <limits>
#include <optional>

namespace tutti::methods {
namespace {

/// An exchange that overlaps with compute may take this fraction of the compute time; the rest is headroom.
constexpr double link_utilization = 0.8;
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

/// The time to encode and decode the whole model, if it is exchanged in `parts` equal parts.
double codec_seconds(const Job& job, const CodecCost& codec, double parts = 1) {
  const double filled_rails = std::floor(codec.bytes * job.parameters / parts / job.bytes_per_rail);
  return codec.seconds * job.parameters / std::clamp(filled_rails, 1.0, job.rails);
}

std::optional<std::string> plan_bsp(const Job& job, const PlanningPolicy& policy, const Speeds& speeds) {
  if (!job.may_use_bsp) return {};
  const auto overhead = [&](const CodecCost& codec) {
    return (job.allreduce_seconds(codec.bytes) + codec_seconds(job, codec)) / speeds.slowest;
  };
  const double waiting = policy.may_skip_steps ? speeds.slowest / speeds.mean - 1 : 0;
  const std::array names{"bsp", "bsp+int8", "bsp+int4"};
  const std::array overheads{overhead({}), overhead(job.int8), overhead(job.int4)};
  // Use a lossier codec only if it saves a noticeable fraction of the step time.
  const double accepted = std::max(policy.overhead, std::ranges::min(overheads) + policy.overhead / 2);
  std::size_t chosen = 0;
  while (overheads[chosen] > accepted) ++chosen;
  if (overheads[chosen] + waiting > policy.overhead_of_bsp()) return {};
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
  double harm = 1;  ///< it costs as much loss as a period that is this many times as long
};

/// Searches the settings of local SGD for one job.
///
/// Their losses follow one number: (period + 2 · delay) · Encoding::harm. That was fitted with eight replicas
/// of a small transformer. So many fragments with a short delay beat one with a long delay, and for the same
/// bytes a short period with few values beats a long one with all, down to the usual density.
class LocalPlans {
 public:
  LocalPlans(const Job& job, const PlanningPolicy& policy, const Speeds& speeds)
      : job_(job),
        policy_(policy),
        is_paced_(policy.may_skip_steps && speeds.slowest > 1.25 * speeds.fastest),
        step_(is_paced_ ? speeds.fastest : speeds.slowest),
        slowness_(speeds.slowest <= max_slowness * step_ ? speeds.slowest / step_ : 1) {}

  std::string best() {
    // With too few exchanges, replicas learn no more than a single rank, so cap the period in short runs.
    constexpr std::uint64_t min_periods = 16;
    const std::uint64_t max_period = std::clamp<std::uint64_t>(
        policy_.steps > 0 ? std::bit_floor(policy_.steps / min_periods) : 1024, 16, 1024);
    constexpr std::uint64_t max_fragments = 16;
    constexpr double min_slice = 512;  // parameters for each sender; in fewer, headers outweigh the values
    constexpr std::array densities{0.3, usual_density, 0.08, 0.04, 0.02, 0.01};
    for (std::uint64_t period = 4; period <= max_period; period *= 2) {
      for (std::uint64_t fragments = 1; fragments <= std::min(period, max_fragments); fragments *= 2) {
        if (fragments > 1 && job_.parameters < min_slice * job_.senders * static_cast<double>(fragments))
          break;
        // Without a codec, the whole exchange must be short, since int4 learns as well.
        if (job_.allreduce_seconds(4) <= policy_.overhead * seconds_of(period))
          consider(period, fragments, {});
        consider(period, fragments, {"+int4", job_.int4, 1.01});
        if (!job_.may_be_sparse) continue;
        for (const double density : densities) consider(period, fragments, sparse(density, fragments));
      }
    }
    if (!best_.empty()) return best_;
    // Nothing fits. If the reason is the latency, fewer bytes would not help.
    const bool is_latency_bound = job_.allreduce_seconds(job_.int4.bytes) <= 2 * job_.allreduce_seconds(0);
    return text_of(max_period, 1, max_period,
                   is_latency_bound || !job_.may_be_sparse ? "+int4" : sparse(densities.back(), 1).suffix);
  }

 private:
  /// A slower rank adds too little to justify a longer period.
  static constexpr double max_slowness = 16;

  double seconds_of(std::uint64_t steps) const { return static_cast<double>(steps) * step_; }

  /// Between two senders, owners would select a second time, and save no bytes. Among more, each needs a few
  /// blocks of a fragment, or the links of some would carry most of it.
  Encoding sparse(double density, std::uint64_t fragments) const {
    constexpr std::uint64_t min_block = 256;
    const auto slice = static_cast<std::uint64_t>(job_.parameters / job_.senders) / fragments;
    const std::uint64_t block =
        job_.senders <= 2 ? usual_block : std::clamp(std::bit_floor(slice / 4), min_block, usual_block);
    return {
        .suffix = fmt::format("+blocktopk:values=2bit:density={}{}{}", density,
                              block < usual_block ? fmt::format(":block={}", block) : "",
                              job_.senders == 2 ? ":sum=everywhere" : ""),
        .cost = {job_.sparse.bytes * sparse_bits(density, block) / sparse_bits(usual_density, usual_block),
                 job_.sparse.seconds},
        .harm = 1.55 * std::pow(usual_density / density, density > usual_density ? 0.3 : 0.85)};
  }

  /// Takes the least delay that hides an exchange, and keeps the setting if it fits and is the best so far.
  void consider(std::uint64_t period, std::uint64_t fragments, const Encoding& encoding) {
    const auto parts = static_cast<double>(fragments);
    const double work = codec_seconds(job_, encoding.cost, parts);
    if (work > policy_.overhead * seconds_of(period)) return;
    const std::uint64_t interval = period / fragments;
    const double exchange = job_.allreduce_seconds(encoding.cost.bytes, parts) + work / parts;
    const bool is_negligible = exchange <= policy_.overhead / 4 * seconds_of(interval);
    // A slow rank must fit a whole step between a merge and the time at which the next one is due.
    const double slack = is_paced_ ? std::max(1.0, 1.25 * slowness_ - static_cast<double>(interval)) : 0;
    const double delay = std::ceil((is_negligible ? 0 : exchange / (link_utilization * step_)) + slack);
    const double harm = (static_cast<double>(period) + 2 * delay) * encoding.harm;
    // Among equals, more fragments need less memory.
    if (delay > static_cast<double>(interval) || harm > least_harm_) return;
    least_harm_ = harm;
    best_ = text_of(period, fragments, static_cast<std::uint64_t>(delay), encoding.suffix);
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
  std::string best_;
  double least_harm_ = std::numeric_limits<double>::infinity();
};

}  // namespace

std::string plan_for(const Job& job, const PlanningPolicy& policy) {
  const Speeds speeds(job.step_seconds);
  const std::optional<std::string> bsp = plan_bsp(job, policy, speeds);
  return bsp ? *bsp : LocalPlans(job, policy, speeds).best();
}

}  // namespace tutti::methods
