// Tests when `auto` changes its plan. The tests make up their measurements, so they need neither ranks nor a
// clock. Run them with `scripts/test -R test_methods`.
//
// To test a new rule:
// 1. Start a PlannedRun with review_of() a link. On `fast_link` it begins with bsp, and on `slow_link` with
//    local SGD.
// 2. Make another Review, and set the fields that the rule reads.
// 3. Pass that review to apply() once, or to reviews_until_change() repeatedly. Check the result and `plan`.
// 4. If the rule has a counter, check that the counter survives begin_generation().
#include "methods/policies/replanner.hpp"

#include <array>

#include "support/catch.hpp"

using namespace tutti;
using namespace tutti::methods;
using Action = Replanner::Action;

namespace {

constexpr double burst_bytes = 256 << 10;
/// The result of reviews_until_change() if the plan stays. No back-off in these tests takes so many reviews.
constexpr int never = 600;

/// A link is given as the time of an uncompressed allreduce of the model, divided by the time of a step.
constexpr double fast_link = 0.001;
constexpr double slow_link = 100;
constexpr double very_slow_link = 1000;

/// Returns the measurements of three ranks on `link`, whose steps take one second. The model is so small that
/// the exchanges of local SGD count as bursts.
Review review_of(double link) {
  constexpr double parameters = 1e5;
  const double seconds_per_byte = link / (sizeof(float) * parameters);
  return {.job = {.parameters = parameters,
                  .replicas = {ReplicaSet{.count = 3, .steps = {1, 1, 1}}},
                  .senders = 3,
                  .seconds_per_byte = seconds_per_byte},
          .least_seconds_per_byte = seconds_per_byte,
          .timed_exchanges = 100,
          .may_return = true};
}

/// Carries out the decisions of a Replanner, as the stepper of `auto` does. The run begins with the cheapest
/// plan for its first review.
struct PlannedRun {
  explicit PlannedRun(const Review& first) { change_plan(first); }

  void change_plan(const Review& review) {
    const Plan next = plan_for(replanner.job_to_plan_for(plan, review), policy);
    replanner.note_planned_link(plan, review);
    plan = next;
    replanner.begin_plan();
  }

  /// Passes one review to the replanner, and carries out the decision.
  Action apply(const Review& review) {
    const Action action = replanner.decide(plan, review).action;
    if (action == Action::change_plan) change_plan(review);
    if (action == Action::try_less_compression) {
      plan = with_less_compression(plan);
      replanner.begin_plan();
      replanner.note_trial();
    }
    return action;
  }

  /// Repeats a review until the plan changes, and returns the number of reviews, or else `limit`.
  int reviews_until_change(const Review& review, int limit = never) {
    for (int reviews = 1; reviews <= limit; ++reviews) {
      if (apply(review) != Action::keep_plan) return reviews;
    }
    return limit;
  }

  /// Simulates a change of members in an elastic run, after which only the saved state remains.
  void begin_generation() {
    State state;
    replanner.save(state);
    replanner = Replanner(policy, burst_bytes);
    replanner.restore(state);
  }

  PlanningPolicy policy;
  Replanner replanner{policy, burst_bytes};
  Plan plan;
};

}  // namespace

TEST_CASE("a plan changes after two reviews in a row have found a cheaper plan") {
  PlannedRun run(review_of(fast_link));
  REQUIRE_FALSE(run.plan.is_local);
  for (int i = 0; i < 10; ++i) {
    CHECK(run.apply(review_of(slow_link)) == Action::keep_plan);
    CHECK(run.apply(review_of(fast_link)) == Action::keep_plan);
  }
  CHECK(run.reviews_until_change(review_of(slow_link)) == 2);
  CHECK(run.plan.is_local);
}

TEST_CASE("a small gain, or a gain that few exchanges have shown, changes no plan") {
  CHECK(PlannedRun(review_of(slow_link)).reviews_until_change(review_of(0.8 * slow_link)) == never);
  Review review = review_of(fast_link);
  review.timed_exchanges = 1;
  CHECK(PlannedRun(review_of(slow_link)).reviews_until_change(review) == never);
}

TEST_CASE("each return to bsp needs four times as many reviews, also in a new generation") {
  const bool has_generations = GENERATE(false, true);
  const auto without_bursts = [](double link) {
    Review review = review_of(link / 1e4);
    review.job.parameters *= 1e4;
    return review;
  };
  PlannedRun run(without_bursts(slow_link));
  for (const int expected : {2, 8, 32}) {
    CHECK(run.reviews_until_change(without_bursts(fast_link)) == expected);
    CHECK_FALSE(run.plan.is_local);
    CHECK(run.reviews_until_change(without_bursts(slow_link)) == 2);
    if (has_generations) run.begin_generation();
  }
}

TEST_CASE("the optimizer, an idle rank, a newcomer or a lone member prevents a return to bsp") {
  std::vector reviews(4, review_of(fast_link));
  reviews[0].may_return = false;
  reviews[1].has_idle_rank = true;
  reviews[2].has_newcomer = true;
  reviews[3].has_one_rank = reviews[3].is_elastic = true;
  for (const Review& review : reviews) {
    PlannedRun run(review_of(slow_link));
    const std::uint64_t period = run.plan.schedule.period;
    run.reviews_until_change(review);
    CHECK(run.plan.is_local);
    if (review.has_newcomer || review.has_one_rank) CHECK(run.plan.schedule.period >= period);
  }
}

TEST_CASE("without a way back, uneven step times need eight reviews to end bsp, and a slow link two") {
  Review uneven = review_of(fast_link);
  uneven.job.jitter = 2;
  CHECK(PlannedRun(review_of(fast_link)).reviews_until_change(uneven) == 2);
  Review slow = review_of(slow_link);
  uneven.may_return = slow.may_return = false;
  CHECK(PlannedRun(review_of(fast_link)).reviews_until_change(uneven) == 8);
  CHECK(PlannedRun(review_of(fast_link)).reviews_until_change(slow) == 2);
}

TEST_CASE("each failed trial of a denser codec makes the next wait four times as long") {
  const bool has_generations = GENERATE(false, true);
  Review hidden = review_of(2);  // backward hides int8, but not an uncompressed exchange
  hidden.job.overlap = 0.6;
  hidden.least_seconds_per_byte = 0;
  PlannedRun run(hidden);
  for (const int expected : {4, 16, 64}) {
    REQUIRE((!run.plan.is_local && run.plan.codec == Plan::int8));
    CHECK(run.reviews_until_change(hidden) == expected);
    CHECK(run.plan.codec == Plan::dense);
    if (has_generations) run.begin_generation();
    CHECK(run.reviews_until_change(hidden) == 2);
  }
  hidden.has_newcomer = true;
  CHECK(run.reviews_until_change(hidden) == never);
}

TEST_CASE("after a plan has overloaded the link, a faster link is believed only after many reviews") {
  const bool has_generations = GENERATE(false, true);
  PlannedRun run(review_of(very_slow_link));
  CHECK(run.reviews_until_change(review_of(slow_link)) == 2);
  for (const int expected : {63, 511, 511}) {
    CHECK(run.reviews_until_change(review_of(very_slow_link)) == 2);
    // A new generation neither ends the wait nor restarts the wait.
    const int before = run.reviews_until_change(review_of(slow_link), 30);
    if (has_generations) run.begin_generation();
    CHECK(before + run.reviews_until_change(review_of(slow_link)) == expected);
  }
}

TEST_CASE("the slower link of a new generation does not count as an overload") {
  PlannedRun run(review_of(slow_link));
  run.begin_generation();
  CHECK(run.reviews_until_change(review_of(very_slow_link)) == 2);
  CHECK(run.reviews_until_change(review_of(slow_link)) == 2);
}

TEST_CASE("a slow newcomer changes the plan at the first review, and is held back until then") {
  PlannedRun run(review_of(fast_link));
  Review review = review_of(fast_link);
  review.has_newcomer = true;
  review.newcomer_seconds_per_byte = review_of(slow_link).job.seconds_per_byte;
  CHECK(run.replanner.newcomer_limit() < review.newcomer_seconds_per_byte);
  CHECK(run.reviews_until_change(review) == 1);
  CHECK(run.plan.is_local);
  CHECK(run.replanner.newcomer_limit() >= review.newcomer_seconds_per_byte);
}

TEST_CASE("a pace that the program enables during the run counts from the next review") {
  Review review = review_of(fast_link);
  review.job.replicas[0].steps = StepTimes::of(std::array{1.0, 1.0, 10.0});
  PlannedRun run(review);
  CHECK(run.reviews_until_change(review) == never);
  run.policy.may_skip_steps = true;
  CHECK(run.reviews_until_change(review) == 2);
  CHECK(run.plan.is_local);
}

TEST_CASE("a bandwidth that may come from bursts is not reported as the planned one") {
  PlannedRun run(review_of(slow_link));
  const Review overloaded = review_of(very_slow_link);
  REQUIRE(run.reviews_until_change(overloaded) == 2);
  const double planned = run.replanner.note_planned_link(run.plan, review_of(fast_link));
  CHECK(std::abs(planned / overloaded.job.seconds_per_byte - 1) < 1e-6);
}
