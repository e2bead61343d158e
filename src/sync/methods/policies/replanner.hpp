#pragma once

#include <cstdint>

#include "methods/policies/plan.hpp"
#include "tutti/state.hpp"

namespace tutti::methods {

/// What all ranks know after they have shared their measurements, which they do every few steps.
struct Review {
  Job job;  ///< as measured
  /// Job::seconds_per_byte assumes that the link was busy during backward. This value assumes an idle link.
  double least_seconds_per_byte = 0;
  std::uint64_t timed_exchanges = 1;     ///< the exchanges of the current plan that have been measured
  bool has_idle_rank = false;            ///< whether a rank is out of data
  bool has_newcomer = false;             ///< whether a newcomer is downloading the global model
  double newcomer_seconds_per_byte = 0;  ///< of the slowest newcomer; 0 if unknown
  bool has_one_rank = false;
  bool is_elastic = false;
  bool may_return = false;  ///< whether the optimizer allows a return from local SGD to bsp
};

/// Returns the plan of bsp whose codec loses one level less than the codec of `plan`.
inline Plan with_denser_codec(const Plan& plan) {
  return {static_cast<Plan::Codec>(plan.codec - 1)};
}

/// Decides when the method `auto` changes its plan. The class neither communicates nor reads a clock, so
/// ranks that pass the same reviews make the same decisions, without a vote.
///
/// The plan changes when two reviews in a row have found a clearly cheaper plan. Three back-offs keep a run
/// from switching back and forth:
/// - A **return to bsp** discards the outer momentum, so each return needs four times as many reviews as the
///   previous return.
/// - If backward hides the exchange of bsp, only a **trial of a denser codec** can show whether the link has
///   spare bandwidth. Each failed trial makes the wait for the next trial four times as long.
/// - A traffic shaper lets short **bursts** pass at any rate, so the link seems fast as soon as the exchanges
///   are small. After a plan has overloaded the link, a faster measurement is believed only after many
///   reviews.
class Replanner {
 public:
  enum class Action : std::uint8_t { keep_plan, try_denser_codec, change_plan };

  struct Decision {
    Action action;
    Job job;        ///< the result of job_to_plan_for()
    Plan cheapest;  ///< for that job
  };

  /// An exchange of less than `burst_bytes` may pass a traffic shaper as a burst. `policy` must outlive this
  /// object. It is not copied, because Synchronizer::enable_pace() changes it during a run.
  Replanner(const PlanningPolicy& policy, double burst_bytes) : policy_(&policy), burst_bytes_(burst_bytes) {}

  Replanner(PlanningPolicy&&, double) = delete;

  /// Call this function once for each review.
  Decision decide(const Plan& current, const Review& review);

  /// Returns the measured job, adjusted for bursts and for the needs of the optimizer and of newcomers.
  Job job_to_plan_for(const Plan& current, const Review& review) const;

  /// Records the link for which the ranks have chosen the plan that follows `current`.
  void note_planned_link(const Plan& current, const Review& review);
  /// Call this function when another plan takes effect.
  void begin_plan();

  /// Marks the plan that has just begun as the result of Action::try_denser_codec.
  void note_trial() { is_trial_ = true; }

  /// The current plan lets a newcomer catch up if the newcomer needs at most this time for a byte.
  double newcomer_limit() const { return newcomer_limit_; }

  /// These functions carry the back-offs, and the reviews that count towards them, to the next generation of
  /// an elastic run. All entries are integers, because members agree on the integers in a method's state.
  void save(State& state) const;
  void restore(const State& state);

 private:
  static constexpr std::uint64_t usual_reviews = 2;

  template <class Self, class Visit>
  static void for_each_saved_field(Self& self, const Visit& visit);

  bool may_see_bursts(const Plan& current, const Review& review) const;
  double trusted_seconds_per_byte(const Plan& current, const Review& review) const;
  bool is_worth_a_change(const Plan& current, const Plan& next, const Job& job, const Review& review) const;
  bool may_gain_from_denser_codec(const Plan& current, Job job, const Review& review) const;
  std::uint64_t reviews_needed(const Plan& current, const Plan& next, Job job, const Review& review) const;
  void extend_back_offs(const Plan& current, const Plan& next, const Review& review);

  const PlanningPolicy* policy_;
  double burst_bytes_;
  double newcomer_limit_ = 0;

  std::uint64_t agreeing_reviews_ = 0;  ///< in a row, that want a change and agree on `prefers_local_`
  bool prefers_local_ = false;
  std::uint64_t reviews_to_return_ = usual_reviews;

  std::uint64_t reviews_for_denser_codec_ = 0;  ///< of the current plan, that have spoken for a trial
  std::uint64_t reviews_to_try_codec_ = 4;
  bool is_trial_ = false;

  double planned_seconds_per_byte_ = 0;    ///< of the members' link, without newcomers; 0 if unknown
  std::uint64_t reviews_with_bursts_ = 0;  ///< in a row
  std::uint64_t reviews_to_trust_bursts_ = usual_reviews;
};

}  // namespace tutti::methods
