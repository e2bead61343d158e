#include "methods/policies/replanner.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <utility>

namespace tutti::methods {
namespace {

/// A newcomer needs most of its bandwidth to catch up, so its link counts as this many times slower.
constexpr double newcomer_reserve = 3;

constexpr const char* planned_link_name = "replanner/planned_seconds_per_byte";

/// A newcomer is admitted if its link is at least half as fast as the plan assumes for newcomers.
double newcomer_limit_of(const Job& job) {
  return 2 * job.seconds_per_byte / newcomer_reserve;
}

}  // namespace

Replanner::Decision Replanner::decide(const Plan& current, const Review& review) {
  reviews_with_bursts_ = may_see_bursts(current, review) ? reviews_with_bursts_ + 1 : 0;
  const Job job = job_to_plan_for(current, review);
  const Plan cheapest = plan_for(job, *policy_);
  if (!is_worth_a_change(current, cheapest, job, review)) {
    agreeing_reviews_ = 0;
    newcomer_limit_ = newcomer_limit_of(job);
    const bool is_trial_due = may_gain_from_less_compression(current, job, review) &&
                              ++reviews_for_less_compression_ >= reviews_to_try_codec_;
    return {is_trial_due ? Action::try_less_compression : Action::keep_plan, job, cheapest};
  }
  if (std::exchange(prefers_local_, cheapest.is_local) != cheapest.is_local) agreeing_reviews_ = 0;
  const bool newcomer_waits = review.newcomer_seconds_per_byte > newcomer_limit_;
  if (++agreeing_reviews_ < reviews_needed(current, cheapest, job, review) && !newcomer_waits)
    return {Action::keep_plan, job, cheapest};
  agreeing_reviews_ = 0;
  extend_back_offs(current, cheapest, review);
  return {Action::change_plan, job, cheapest};
}

Job Replanner::job_to_plan_for(const Plan& current, const Review& review) const {
  Job job = review.job;
  job.seconds_per_byte = trusted_seconds_per_byte(current, review);
  if (review.has_one_rank) job.latency = job.stall = job.seconds_per_byte = 0;
  job.seconds_per_byte = std::max(job.seconds_per_byte, newcomer_reserve * review.newcomer_seconds_per_byte);
  if (!current.is_local) return job;
  // A larger replica makes more ranks share their gradients. Those ranks need the same loss scale, as for a
  // return to bsp, so a policy that forbids the return also forbids larger replicas.
  for (const ReplicaScope scope : replica_scopes) {
    if (scope > current.replica && !policy_->may_return.value_or(true)) job.with(scope).count = 0;
  }
  // A return to bsp or a shorter period would force a newcomer to restart its download. A member that is
  // alone in an elastic run expects the other members to rejoin.
  const bool expects_newcomer = review.has_newcomer || (review.is_elastic && review.has_one_rank);
  if (expects_newcomer) job.min_period = current.schedule.period;
  // A rank without data could not take part in the comparison of replicas that follows a return.
  job.may_use_bsp = !expects_newcomer && review.may_return && !review.has_idle_rank;
  return job;
}

double Replanner::note_planned_link(const Plan& current, const Review& review) {
  newcomer_limit_ = newcomer_limit_of(job_to_plan_for(current, review));
  planned_seconds_per_byte_ = trusted_seconds_per_byte(current, review);
  return planned_seconds_per_byte_;
}

void Replanner::begin_plan() {
  reviews_for_less_compression_ = reviews_with_bursts_ = 0;
  is_trial_ = false;
}

// ---- The rules

/// Whether the link seems much faster than planned, but the exchanges are small enough to be bursts. JobMeter
/// also corrects for bursts, but only if the link was already slow at the start of the job.
bool Replanner::may_see_bursts(const Plan& current, const Review& review) const {
  return current.is_local && bytes_of_exchange(current, review.job) < burst_bytes_ &&
         2 * review.job.seconds_per_byte < planned_seconds_per_byte_;
}

/// Returns the measured time per byte, or the planned time while the back-off for bursts distrusts the
/// measurement.
double Replanner::trusted_seconds_per_byte(const Plan& current, const Review& review) const {
  const bool is_doubted =
      may_see_bursts(current, review) && reviews_with_bursts_ + usual_reviews < reviews_to_trust_bursts_;
  return is_doubted ? planned_seconds_per_byte_ : review.job.seconds_per_byte;
}

/// Whether `next` is cheaper than `current` by a margin, which shrinks as more exchanges are measured.
bool Replanner::is_worth_a_change(const Plan& current, const Plan& next, const Job& job,
                                  const Review& review) const {
  // A fixed margin in one direction is enough to prevent oscillation. So less compression for bsp needs no
  // fixed margin, and neither does leaving bsp, since cost_of() already favors bsp.
  const bool needs_margin = current.is_local || (!next.is_local && next.codec > current.codec);
  const double uncertainty = 1 / static_cast<double>(review.timed_exchanges);
  return cost_of(next, job, *policy_) * ((needs_margin ? 1.1 : 1) + uncertainty) <
         cost_of(current, job, *policy_);
}

/// Whether bsp would be cheaper with less compression under the optimistic estimate of the link.
bool Replanner::may_gain_from_less_compression(const Plan& current, Job job, const Review& review) const {
  if (current.is_local || current.codec == Plan::dense || job.overlap == 0 || review.has_newcomer)
    return false;
  job.seconds_per_byte = std::min(job.seconds_per_byte, review.least_seconds_per_byte);
  return is_worth_a_change(current, with_less_compression(current), job, review);
}

/// Returns how many reviews in a row must want the change to `next`.
std::uint64_t Replanner::reviews_needed(const Plan& current, const Plan& next, Job job,
                                        const Review& review) const {
  if (current.is_local) return next.is_local ? usual_reviews : reviews_to_return_;
  if (!next.is_local || review.may_return) return usual_reviews;
  // The run could never return to bsp. On a busy node, step times often differ for a while, so wait longer if
  // uneven step times are the only reason to leave bsp.
  job.jitter = 0;
  for (ReplicaSet& each : job.replicas) each.steps = StepTimes::of(std::array{each.steps.slowest});
  return plan_for(job, *policy_).is_local ? usual_reviews : 4 * usual_reviews;
}

/// Lengthens the back-offs that apply to a change from `current` to `next`, which has just been decided.
void Replanner::extend_back_offs(const Plan& current, const Plan& next, const Review& review) {
  const bool returns_to_bsp = current.is_local && !next.is_local;
  const bool has_trial_failed = is_trial_ && next.codec > current.codec;
  const bool has_overloaded_link =
      planned_seconds_per_byte_ > 0 && review.job.seconds_per_byte > 2 * planned_seconds_per_byte_;
  if (returns_to_bsp) reviews_to_return_ *= 4;
  if (has_trial_failed) reviews_to_try_codec_ *= 4;
  if (has_overloaded_link)
    reviews_to_trust_bursts_ = std::min<std::uint64_t>(32 * reviews_to_trust_bursts_, 512);
}

// ---- Saved state

template <class Self, class Visit>
void Replanner::for_each_saved_field(Self& self, const Visit& visit) {
  visit("replanner/agreeing_reviews", self.agreeing_reviews_);
  visit("replanner/prefers_local", self.prefers_local_);
  visit("replanner/reviews_to_return", self.reviews_to_return_);
  visit("replanner/reviews_for_denser_codec", self.reviews_for_less_compression_);
  visit("replanner/reviews_to_try_codec", self.reviews_to_try_codec_);
  visit("replanner/is_trial", self.is_trial_);
  visit("replanner/reviews_with_bursts", self.reviews_with_bursts_);
  visit("replanner/reviews_to_trust_bursts", self.reviews_to_trust_bursts_);
}

void Replanner::save(State& state) const {
  for_each_saved_field(*this, [&](const char* name, std::uint64_t field) { state.set_integer(name, field); });
  // Only the back-off for bursts needs the planned bandwidth. Until that back-off applies, the bandwidth is
  // not saved, so that the slower link of a new member is not mistaken for an overload.
  if (reviews_to_trust_bursts_ > usual_reviews)
    state.set_integer(planned_link_name, std::bit_cast<std::uint64_t>(planned_seconds_per_byte_));
}

void Replanner::restore(const State& state) {
  for_each_saved_field(*this, [&]<class Field>(const char* name, Field& field) {
    field = static_cast<Field>(state.find_integer(name).value_or(field));
  });
  planned_seconds_per_byte_ = std::bit_cast<double>(state.find_integer(planned_link_name).value_or(0));
}

}  // namespace tutti::methods
