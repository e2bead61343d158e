// The automatic outer momentum moves no weight against the program's updates, or without them.
#include <cmath>
#include <cstdint>
#include <string>

#include "unit/sync/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;

namespace {

constexpr std::uint64_t change = 160;  // the momentum has built up by then
constexpr std::uint64_t end = 280;
constexpr float slope = 0.01F;

struct Models {
  Values at_change;
  Values at_end;
};

/// Moves all weights uphill with noise. From the step `change` on, `later` updates the even weights instead.
template <class Update>
Models train_with_change(const std::string& method, const Update& later, float start = 0) {
  return on_ranks(4, [&](Communicator& world) {
    Values w(model_size, start);
    Synchronizer sync(world, {{.name = "w", .values = w}}, {.method = method});
    const auto train = [&](std::uint64_t until) {
      while (const auto request = sync.next(until)) {
        if (request->wants_gradient) continue;
        for (std::size_t i = 0; i < w.size(); ++i) {
          const bool has_changed = request->step >= change && i % 2 == 0;
          w[i] = has_changed ? later(w[i], request->step)
                             : w[i] + slope * sample(world.rank(), request->step, i);
        }
      }
    };
    train(change);
    sync.use_averaged_model();
    Models models{.at_change = w, .at_end = {}};
    sync.use_own_model();
    train(end);
    sync.finish();
    models.at_end = w;
    return models;
  })[0];
}

/// Returns the largest value that `measure` takes on the even weights.
template <class Measure>
float largest_on_even(const Models& models, const Measure& measure) {
  float largest = -INFINITY;
  for (std::size_t i = 0; i < model_size; i += 2)
    largest = std::max(largest, measure(models.at_change[i], models.at_end[i]));
  return largest;
}

}  // namespace

TEST_CASE("the outer momentum lengthens a direction that persists") {
  const auto unchanged = [](float weight, std::uint64_t /*step*/) { return weight + slope; };
  const Models models = train_with_change("local:period=4", unchanged);
  const float gain = (models.at_end[0] - models.at_change[0]) / (slope * (end - change));
  CHECK(gain > 2.3F);  // 1 + √4 · (1 - 1 / 4) in the limit
  CHECK(gain < 2.6F);
}

TEST_CASE("weights that the program freezes stay where they are") {
  const std::string method = GENERATE("local:period=4", "local:period=20", "local:period=4:warmup=8");
  CAPTURE(method);
  const Models models =
      train_with_change(method, [](float weight, std::uint64_t /*step*/) { return weight; });
  CHECK(largest_on_even(models, [](float before, float after) { return std::abs(after - before); }) == 0);
}

// The deltas that were in flight or in the residuals at the freeze still arrive, and are lengthened.
TEST_CASE("frozen weights move only by what was still on its way") {
  const std::string method = GENERATE("local:period=4+int4", "local:period=4:delay=2:fragments=2+int8",
                                      "local:period=4+topk:density=0.25");
  CAPTURE(method);
  const Models models =
      train_with_change(method, [](float weight, std::uint64_t /*step*/) { return weight; });
  CHECK(largest_on_even(models, [](float before, float after) { return std::abs(after - before); }) <
        40 * slope);
}

TEST_CASE("weights that the program resets or prunes end at zero") {
  const std::string method =
      GENERATE("local:period=4", "local:period=20", "local:period=4:delay=2:fragments=2",
               "local:period=4+int8", "local:period=4+int4");
  const bool is_pruned = GENERATE(false, true);
  const float start = GENERATE(0.0F, -6.0F);  // the jump goes against the momentum, or with it
  CAPTURE(method, is_pruned, start);
  const Models models = train_with_change(
      method, [&](float weight, std::uint64_t step) { return is_pruned || step == change ? 0 : weight; },
      start);
  CHECK(std::abs(models.at_change[0]) > 2);
  const bool is_exact = method == "local:period=4" || method == "local:period=20";
  CHECK(largest_on_even(models, [](float /*before*/, float after) { return std::abs(after); }) <
        (is_exact ? 1e-6F : 0.2F));
}

TEST_CASE("weights follow the program when it reverses their direction") {
  const std::string method = GENERATE("local:period=4", "local:period=20");
  CAPTURE(method);
  const Models models =
      train_with_change(method, [](float weight, std::uint64_t /*step*/) { return weight - slope / 10; });
  CHECK(largest_on_even(models, [](float before, float after) { return after - before; }) <
        -0.99F * slope / 10 * (end - change));
}
