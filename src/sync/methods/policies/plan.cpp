#include "methods/policies/plan.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <limits>
#include <memory>

#include "codecs/codec.hpp"
#include "methods/policies/memory.hpp"

namespace tutti::methods {
namespace {

constexpr std::uint64_t usual_block = 8192;

/// Returns the block size of the sparse codec. With more than two senders, each sender should own several
/// blocks of a fragment. Otherwise the links of a few senders would carry most of the traffic.
std::uint64_t sparse_block(const Plan& plan, const Job& job) {
  constexpr std::uint64_t min_block = 256;
  const auto slice = static_cast<std::uint64_t>(job.parameters / job.senders) / plan.schedule.fragments;
  return job.senders <= 2 ? usual_block : std::clamp(std::bit_floor(slice / 4), min_block, usual_block);
}

/// Whether every sender adds up all sparse encodings itself. With only two senders, a reduction by owners
/// would apply top-k a second time without saving any bytes.
bool sums_everywhere(const Plan& plan, const Job& job) {
  return plan.codec == Plan::sparse && job.senders == 2;
}

/// Whether a part of the codec's work can be done before and after an exchange; see Job::work_in_flight.
bool may_keep_encodings(const Plan& plan) {
  static const auto planned = [] {
    std::array<std::unique_ptr<Codec>, planned_codecs.size()> all;
    for (std::size_t i = Plan::dense + 1; i < all.size(); ++i) all[i] = codecs::make_codec(planned_codecs[i]);
    return all;
  }();
  return plan.is_local &&
         (plan.codec == Plan::dense || spared_arrays(planned[plan.codec].get(), plan.schedule.delay > 0) > 0);
}

/// The size of one exchange of a plan, and the time that it takes apart from the transfer.
struct ExchangeNeeds {
  ExchangeNeeds(const Plan& plan, const Job& job) {
    constexpr double header_bytes = 48;  // for each sender, including its report
    const double values = job.parameters / static_cast<double>(plan.schedule.fragments);
    const std::array bits{plan.is_local ? 32 : job.gradient_bits, 8.125, 4.5,
                          1 + 48 / static_cast<double>(sparse_block(plan, job))};
    bytes = values * bits[plan.codec] / 8 + header_bytes * job.senders;
    const double rails = std::clamp(std::floor(bytes / job.bytes_per_rail), 1.0, job.rails);
    work = values * job.codec_seconds[plan.codec] / rails;
    const bool has_owners = plan.codec != Plan::dense && !sums_everywhere(plan, job);
    fixed = (has_owners ? 2 : 1) * job.latency + work * (may_keep_encodings(plan) ? job.work_in_flight : 1);
  }

  double bytes;
  double work;   ///< seconds to encode and decode
  double fixed;  ///< seconds in flight that do not depend on the bandwidth: latency and codec
};

/// Returns how many steps a plan needs for the progress of one bsp step. The formula was fitted to a small
/// transformer with two to eight replicas, so the number of replicas is clamped. Other tasks lose more than
/// that transformer as soon as they take local steps, so bsp gets a bonus.
///
/// That fit used long runs. A run also loses about one lag while its outer momentum builds up, which matters
/// if it is short.
double steps_needed(const Plan& plan, const Job& job, const PlanningPolicy& policy) {
  if (!plan.is_local)
    return (1 + 0.4 * policy.overhead * static_cast<double>(plan.codec)) / (1 + policy.overhead_of_bsp());
  const std::uint64_t lag =
      (plan.codec == Plan::sparse ? 2 : 1) * plan.schedule.period + 2 * plan.schedule.delay;
  const double in_long_run =
      1 + 0.007 * (std::clamp(job.with(plan.replica).count, 2, 32) - 1) * static_cast<double>(lag);
  return in_long_run *
         (1 + (policy.steps > 0 ? static_cast<double>(lag) / static_cast<double>(policy.steps) : 0));
}

double seconds_of_bsp_step(const Plan& plan, const Job& job) {
  const ExchangeNeeds exchange(plan, job);
  const double transfer = std::max(0.0, exchange.bytes * job.seconds_per_byte - job.overlap);
  return job.with(ReplicaScope::rank).steps.slowest + job.jitter + exchange.fixed + job.stall + transfer +
         job.buffer_bytes * job.seconds_per_byte;
}

/// Returns the times of a local step, including the allreduce within a replica. The ranks of a replica wait
/// for each other, but they are fewer than under bsp, so only half of the jitter counts. The allreduce is
/// assumed not to overlap with the backward pass, because a program need not call ready().
StepTimes local_steps(const Plan& plan, const Job& job) {
  const auto& [count, steps, allreduce] = job.with(plan.replica);
  const double added = plan.replica == ReplicaScope::rank ? 0 : allreduce + job.jitter / 2;
  return {steps.fastest + added, steps.slowest + added, steps.mean + added};
}

/// The time model of a local SGD plan. The delay is an argument, so that a search can try several delays.
class LocalTimes {
 public:
  LocalTimes(const Plan& plan, const Job& job)
      : job_(job),
        period_(static_cast<double>(plan.schedule.period)),
        fragments_(static_cast<double>(plan.schedule.fragments)),
        jitter_(plan.replica == ReplicaScope::rank ? job.jitter : job.jitter / 2) {
    const StepTimes steps = local_steps(plan, job);
    step_ = plan.is_paced ? steps.fastest : steps.slowest;
    constexpr double link_utilization = 0.8;  // the rest is headroom
    const ExchangeNeeds needs(plan, job);
    const double transfer = needs.bytes * job.seconds_per_byte / link_utilization;
    exchange_ = needs.fixed + job.stall + transfer;
    added_by_delay_ = transfer * (job.slowdown_of_delay - 1);
    work_ = fragments_ * needs.work + job.parameters * job.codec_seconds[Plan::int8] * job.merge_work;
    if (!plan.is_paced) return;
    // A straggler must be able to complete a step between two merges, unless it is so slow that it hardly
    // contributes.
    constexpr double max_slowness = 16;
    const double slow_step = steps.slowest <= max_slowness * step_ ? steps.slowest : step_;
    exchange_ += std::max(step_, 1.25 * slow_step - period_ / fragments_ * step_);
    mean_pace_ = step_ / steps.mean;
  }

  double steps_of_exchange() const { return (exchange_ + added_by_delay_) / step_; }

  /// Returns the time in which the replicas together process one global batch.
  double seconds_of_step(std::uint64_t delay) const {
    const double excess = exchange_ + (delay > 0 ? added_by_delay_ : 0) - static_cast<double>(delay) * step_;
    const double waiting = (fragments_ - 1) * std::max(0.0, excess) +
                           std::max(0.0, excess + job_.buffer_bytes * job_.seconds_per_byte);
    const double jitter = jitter_ / std::sqrt(period_ / fragments_ + static_cast<double>(delay));
    return (step_ + jitter + (waiting + work_) / period_) / mean_pace_;
  }

 private:
  const Job& job_;
  double period_;
  double fragments_;
  double jitter_;          ///< between replicas
  double step_;            ///< compute time per step, in seconds
  double exchange_;        ///< duration of an exchange, in seconds
  double added_by_delay_;  ///< extra seconds if the exchange is delayed
  double work_;            ///< seconds per period for the codec and the merges
  double mean_pace_ = 1;
};

/// An exchange holds several copies of its fragment, so a large model must be cut into fragments to fit in
/// memory.
std::uint64_t fewest_fragments(const Job& job) {
  constexpr double large_model = 1 << 26;
  return job.may_fragment && job.parameters >= large_model ? 4 : 1;
}

/// Keeps the cheapest of the plans that it has considered.
struct PlanSearch {
  void consider(const Plan& plan) {
    const double cost = cost_of(plan, job, policy);
    if (cost >= least_cost * (1 - 1e-9)) return;  // among equals, the first wins
    least_cost = cost;
    best = plan;
  }

  void consider_periods(Plan plan) {
    // With few exchanges, replicas learn little more than a single rank, and a run of fixed length cannot
    // make up for that with more steps. A period of 4 loses little even in a short run.
    constexpr std::uint64_t min_periods = 16;
    const std::uint64_t cap =
        std::clamp<std::uint64_t>(policy.steps > 0 ? policy.steps / min_periods : 1024, 4, 1024);
    auto& [period, fragments, delay] = plan.schedule;
    for (std::uint64_t interval = (job.min_period + fragments - 1) / fragments;;
         interval += 1 + interval / 16) {
      period = fragments * interval;
      delay = 0;
      if (period > std::max(cap, job.min_period + fewest_fragments(job) - 1) ||
          steps_needed(plan, job, policy) * local_steps(plan, job).mean >= least_cost)
        return;
      // A delay of more than half the period hurts convergence more than steps_needed() predicts.
      const std::uint64_t longest =
          job.may_delay ? std::min(interval, std::max<std::uint64_t>(2, period / 2)) : 0;
      const auto filled =
          static_cast<std::uint64_t>(std::min(LocalTimes(plan, job).steps_of_exchange(), 1e6));
      for (const std::uint64_t wanted : {std::uint64_t{0}, filled, filled + 1, longest}) {
        delay = std::min(wanted, longest);
        consider(plan);
      }
    }
  }

  void consider_local_plans(ReplicaScope scope) {
    const StepTimes& steps = job.with(scope).steps;
    const bool may_pace = policy.may_skip_steps.value_or(false) && steps.has_straggler();
    // The fewest parameters of a fragment per sender. In smaller slices, the headers outweigh the values.
    constexpr double min_slice = 512;
    const auto slices = static_cast<std::uint64_t>(job.parameters / min_slice / job.senders);
    const std::uint64_t fewest = fewest_fragments(job);
    // Plans with more fragments need less memory. They are tried first, so that they win ties.
    for (auto fragments = std::clamp(slices, fewest, job.may_fragment ? max_planned_fragments : 1);
         fragments >= fewest; --fragments) {
      for (const Plan::Codec codec : {Plan::int4, Plan::sparse}) {
        Plan plan{.codec = codec, .is_local = true, .schedule = {.fragments = fragments}, .replica = scope};
        consider_periods(plan);
        plan.is_paced = true;
        if (may_pace) consider_periods(plan);
      }
    }
  }

  const Job& job;
  const PlanningPolicy& policy;
  Plan best = {};
  double least_cost = std::numeric_limits<double>::infinity();
};

}  // namespace

StepTimes StepTimes::of(std::span<const double> seconds) {
  double rate = 0;
  for (const double each : seconds) rate += 1 / each;
  return {std::ranges::min(seconds), std::ranges::max(seconds), static_cast<double>(seconds.size()) / rate};
}

double cost_of(const Plan& plan, const Job& job, const PlanningPolicy& policy) {
  const double seconds = plan.is_local ? LocalTimes(plan, job).seconds_of_step(plan.schedule.delay)
                                       : seconds_of_bsp_step(plan, job);
  return steps_needed(plan, job, policy) * seconds;
}

Plan plan_for(const Job& job, const PlanningPolicy& policy) {
  PlanSearch search{job, policy};
  for (const Plan::Codec codec : {Plan::dense, Plan::int8, Plan::int4}) {
    if (job.may_use_bsp) search.consider({codec});
  }
  for (const ReplicaScope scope : replica_scopes) {
    if (job.with(scope).count > 0 && scope <= policy.largest_replica) search.consider_local_plans(scope);
  }
  return search.best;
}

double bytes_of_exchange(const Plan& plan, const Job& job) {
  return ExchangeNeeds(plan, job).bytes;
}

double transfer_seconds_from(double exchange_seconds, const Plan& plan, const Job& job) {
  // If the latency and the codec explain nearly all of the time, the remainder is noise. The lower bound
  // keeps that noise from suggesting an infinite bandwidth.
  return std::max(exchange_seconds - ExchangeNeeds(plan, job).fixed, 0.1 * exchange_seconds);
}

double seconds_per_byte_from(double exchange_seconds, const Plan& plan, const Job& job) {
  const ExchangeNeeds needs(plan, job);
  const double transfer = transfer_seconds_from(exchange_seconds, plan, job);
  if (!plan.is_local) return (transfer + job.overlap) / needs.bytes;
  const double slowdown = plan.schedule.delay > 0 ? job.slowdown_of_delay : 1;
  return transfer / slowdown / (needs.bytes + (plan.schedule.fragments == 1 ? job.buffer_bytes : 0));
}

std::string text_of(const Plan& plan, const Job& job) {
  std::string text = "bsp";
  if (plan.is_local)
    text = fmt::format("local:period={}:fragments={}:delay={}{}", plan.schedule.period,
                       plan.schedule.fragments, plan.schedule.delay, plan.is_paced ? ":pace=auto" : "");
  if (plan.replica != ReplicaScope::rank)
    text += plan.replica == ReplicaScope::node ? ":replica=node" : ":replica=site";
  if (plan.codec != Plan::dense) text += fmt::format("+{}", planned_codecs[plan.codec]);
  if (plan.codec == Plan::sparse && sparse_block(plan, job) < usual_block)
    text += fmt::format(":block={}", sparse_block(plan, job));
  return sums_everywhere(plan, job) ? text + ":sum=everywhere" : text;
}

Plan plan_of(const LockstepPolicy& policy, std::string_view codec) {
  const auto* const found = std::find(planned_codecs.data(), &planned_codecs[Plan::sparse], codec);
  return {.codec = static_cast<Plan::Codec>(found - planned_codecs.data()),
          .is_local = policy.payload == Payload::parameters,
          .schedule = policy.schedule,
          .is_paced = policy.pace.follows_speed,
          .replica = policy.replica};
}

}  // namespace tutti::methods
