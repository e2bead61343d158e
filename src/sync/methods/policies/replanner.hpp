#pragma once

#include <cstdint>

#include "methods/policies/plan.hpp"
#include "tutti/state.hpp"

namespace tutti::methods {

/// The input of one decision. Every few steps, the ranks share their measurements, which is called a review.
/// All fields must have the same values on every rank.
struct Review {
  Job job;  ///< the measured step times, latency and bandwidth
  /// An optimistic estimate of the link. When bsp overlaps its allreduce with the backward pass, only the
  /// time after that pass can be measured. Job::seconds_per_byte assumes that the link was busy during the
  /// whole overlap, and this value assumes that the link was idle.
  double least_seconds_per_byte = 0;
  std::uint64_t timed_exchanges = 1;     ///< how many exchanges of the current plan have been measured
  bool has_idle_rank = false;            ///< whether a rank is out of data
  bool has_newcomer = false;             ///< whether a newcomer is downloading the global model
  double newcomer_seconds_per_byte = 0;  ///< the inverse bandwidth of the slowest newcomer; 0 if unknown
  bool has_one_rank = false;
  bool is_elastic = false;
  bool may_return = false;  ///< whether the optimizer allows a return from local SGD to bsp
};

/// Returns the bsp plan with the next less lossy codec: int8 instead of int4, or no codec instead of int8.
inline Plan with_less_compression(const Plan& plan) {
  return {static_cast<Plan::Codec>(plan.codec - 1)};
}

/// Decides when the method `auto` changes its plan. plan_for() finds the cheapest plan for one set of
/// measurements, and this class adds the hysteresis. It never communicates or reads a clock, so all ranks
/// reach the same decision from the same reviews, without a vote.
///
/// For each review, decide() answers four questions. A new rule usually belongs to one of them:
/// 1. Which plans are allowed, and which measurements are trusted? job_to_plan_for() adjusts the measured
///    job. A rule that forbids a plan must be here, because the caller chooses the new plan from this job.
/// 2. Is the cheapest plan clearly cheaper than the current plan? is_worth_a_change() applies a margin. If
///    the answer is no, may_gain_from_less_compression() may propose a trial, which skips questions 3 and 4.
/// 3. Have enough consecutive reviews asked for a change? reviews_needed() usually demands two. A newcomer
///    that is too slow for the current plan overrides this wait.
/// 4. Should this change make later changes harder? extend_back_offs() lengthens the waits.
///
/// A rule that keeps the current plan whatever the measurements say belongs in is_worth_a_change() and in
/// may_gain_from_less_compression(), and should exempt a run that has a newcomer. Two changes never reach
/// decide(): the choice of the first plan, and leaving bsp after the replicas have drifted apart in it.
///
/// Three back-offs keep a run from switching back and forth:
/// - A **return to bsp** discards the outer momentum, so each return needs four times as many reviews as the
///   previous return.
/// - If the backward pass hides the allreduce of bsp, only a **trial of less compression** can show whether
///   the link has spare bandwidth. Each failed trial makes the wait for the next trial four times as long.
/// - A traffic shaper lets short **bursts** pass at full speed, so the link seems fast whenever the exchanges
///   are small. After a plan has overloaded the link, a higher bandwidth is trusted only after many reviews.
///
/// To add a rule:
/// - Edit the function for its question in replanner.cpp.
/// - If the rule needs a new input, add a field to Review, and fill it in synchronizer/lockstep/auto.cpp.
/// - If the rule needs a counter, add a member, and update it in decide(). Reset it in begin_plan() if it
///   belongs to one plan. List it in for_each_saved_field(), or an elastic run forgets it in each generation.
/// - Add a case to tests/unit/sync/methods/replanner_test.cpp, which needs no ranks and begins with a recipe.
class Replanner {
 public:
  enum class Action : std::uint8_t { keep_plan, try_less_compression, change_plan };

  struct Decision {
    Action action;
    Job job;        ///< the result of job_to_plan_for()
    Plan cheapest;  ///< the cheapest plan for `job`, even if the action is to keep the current plan
  };

  /// An exchange of less than `burst_bytes` may pass through a traffic shaper as a burst. `policy` must
  /// outlive this object. The policy is not copied, because Synchronizer::enable_pace() changes it during a
  /// run.
  Replanner(const PlanningPolicy& policy, double burst_bytes) : policy_(&policy), burst_bytes_(burst_bytes) {}

  Replanner(PlanningPolicy&&, double) = delete;

  /// Counts a review, and returns what the caller must do. Call this function exactly once for each review.
  /// - For change_plan, call note_planned_link(), adopt plan_for(job_to_plan_for()), and call begin_plan().
  /// - For try_less_compression, adopt with_less_compression(), and call begin_plan() and note_trial().
  Decision decide(const Plan& current, const Review& review);

  /// Returns the measured job with two kinds of adjustment. Its bandwidth allows for bursts and slow
  /// newcomers, and its constraints exclude the plans to which the run cannot change now.
  Job job_to_plan_for(const Plan& current, const Review& review) const;

  /// Records and returns the time per byte for which the next plan was chosen, so that later reviews can
  /// detect an overload. `current` is still the old plan.
  double note_planned_link(const Plan& current, const Review& review);
  /// Resets the counters that belong to one plan. Call this function whenever a new plan takes effect.
  void begin_plan();

  /// Marks the plan that has just begun as the result of Action::try_less_compression.
  void note_trial() { is_trial_ = true; }

  /// Returns the largest time per byte with which a newcomer can still catch up under the current plan.
  double newcomer_limit() const { return newcomer_limit_; }

  /// These functions carry the back-offs and their counters over to the next generation of an elastic run.
  /// All entries are saved as integers, because the members agree only on the integers in a method's state.
  void save(State& state) const;
  void restore(const State& state);

 private:
  /// The number of consecutive reviews that must ask for a change, unless a back-off applies.
  static constexpr std::uint64_t usual_reviews = 2;

  template <class Self, class Visit>
  static void for_each_saved_field(Self& self, const Visit& visit);

  bool may_see_bursts(const Plan& current, const Review& review) const;
  double trusted_seconds_per_byte(const Plan& current, const Review& review) const;
  bool is_worth_a_change(const Plan& current, const Plan& next, const Job& job, const Review& review) const;
  bool may_gain_from_less_compression(const Plan& current, Job job, const Review& review) const;
  std::uint64_t reviews_needed(const Plan& current, const Plan& next, Job job, const Review& review) const;
  void extend_back_offs(const Plan& current, const Plan& next, const Review& review);

  const PlanningPolicy* policy_;
  double burst_bytes_;
  double newcomer_limit_ = 0;  ///< see newcomer_limit(); updated whenever the current plan suits the link

  /// The consecutive reviews that have asked for a change, and agreed on `prefers_local_`.
  std::uint64_t agreeing_reviews_ = 0;
  bool prefers_local_ = false;  ///< whether those reviews have asked for local SGD, or else for bsp
  std::uint64_t reviews_to_return_ = usual_reviews;

  std::uint64_t reviews_for_less_compression_ = 0;  ///< reviews of the current plan that favored a trial
  std::uint64_t reviews_to_try_codec_ = 4;
  bool is_trial_ = false;

  /// The time per byte for which the current plan was chosen, ignoring newcomers; 0 if unknown.
  double planned_seconds_per_byte_ = 0;
  std::uint64_t reviews_with_bursts_ = 0;  ///< consecutive reviews for which may_see_bursts() was true
  std::uint64_t reviews_to_trust_bursts_ = usual_reviews;
};

}  // namespace tutti::methods
