// The learning rate of Adam in short runs of local SGD.
#include <fmt/format.h>

#include <numeric>

#include "synchronizer/replay.hpp"
#include "unit/sync/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;

namespace {

constexpr const char* with_outer_momentum = "local:period=4:fragments=2:delay=1:scale-rate=on";

SyncOptions for_adam(const std::string& method, std::uint64_t steps = 60) {
  return {.method = method, .steps = steps, .adam_betas = std::pair(0.9, 0.99)};
}

/// Adam on an endless slope, with uniform noise between -1 and 1 in its gradient.
struct AdamOnSlope {
  AdamOnSlope(Communicator& world, const SyncOptions& options, float steepness = 0.1F)
      : rank(world.rank()),
        slope(steepness),
        sync(world,
             {{.name = "w", .values = w},
              {.name = "m", .values = m, .role = Role::momentum},
              {.name = "v", .values = v, .role = Role::second_moment}},
             options) {}

  AdamOnSlope& train(std::uint64_t until) {
    while (const auto request = sync.next(until)) {
      const std::span<float> g = sync.gradients();
      if (request->wants_gradient) {
        for (std::size_t i = 0; i < w.size(); ++i) g[i] = 4 * (sample(rank, request->batch, i) - 1) - slope;
        continue;
      }
      largest_factor = std::max(largest_factor, request->rate_factor);
      const auto t = static_cast<float>(request->update);
      const float length = request->rate_factor * std::sqrt(1 - std::pow(0.99F, t)) / (1 - std::pow(0.9F, t));
      for (std::size_t i = 0; i < w.size(); ++i) {
        m[i] += 0.1F * (g[i] - m[i]);
        v[i] += 0.01F * (g[i] * g[i] - v[i]);
        w[i] -= 0.01F * length * m[i] / (std::sqrt(v[i]) + 1e-8F);
      }
    }
    return *this;
  }

  float distance() const { return std::accumulate(w.begin(), w.end(), 0.0F); }

  Rank rank;
  float slope;
  float largest_factor = 0;
  Values w = Values(700);
  Values m = w;
  Values v = w;
  Synchronizer sync;
};

float distance_on_slope(const SyncOptions& options, float slope = 0.1F) {
  return on_ranks(
      4, [&](Communicator& world) { return AdamOnSlope(world, options, slope).train(60).distance(); })[0];
}

}  // namespace

TEST_CASE("a short run of Adam with noisy gradients gets as far as with bsp") {
  // The factor falls as the outer momentum takes over, but that adds nothing to the only exchange of
  // period 40.
  const auto [method, least] = GENERATE(
      table<const char*, float>({{with_outer_momentum, 0.85F}, {"local:period=40:scale-rate=on", 0.8F}}));
  CAPTURE(method);
  const float ratio = distance_on_slope(for_adam(method)) / distance_on_slope(for_adam("bsp"));
  CHECK(ratio > least);
  CHECK(ratio < 1.1F);
}

// Their local steps are as long as those of bsp already, which the formula does not know.
TEST_CASE("a short run of Adam with exact gradients gets at most twice as far as with bsp") {
  const float ratio =
      distance_on_slope(for_adam("local:scale-rate=on"), 10) / distance_on_slope(for_adam("bsp"), 10);
  CHECK(ratio > 1);
  CHECK(ratio < 2);
}

TEST_CASE("the factor of the learning rate follows its formula") {
  const Rank ranks = GENERATE(2, 3, 9);
  const auto errors = on_ranks(ranks, [](Communicator& world) {
    AdamOnSlope program(world, for_adam("local:scale-rate=on", 499));
    const double n = world.size();
    double error = 0;
    while (const auto request = program.sync.next(499)) {
      const double gain = 1 + std::sqrt(n) * (1 - 1 / n) * static_cast<double>(request->step) / 200;
      const double expected = request->wants_gradient ? 1 : std::clamp(std::sqrt(n) / gain, 1.0, 2.0);
      error += std::abs(static_cast<double>(request->rate_factor) - expected);
    }
    return error;
  });
  for (const double error : errors) CHECK(error < 1e-4);
}

// Only one shard of a replica may see it diverge, and all must apply the same learning rate.
TEST_CASE("a diverged replica does not change the factor of the learning rate") {
  const auto factors_with = [](float fault) {
    return on_ranks(3, [&](Communicator& world) {
      AdamOnSlope program(world, for_adam("local:period=4"));
      program.train(9).w[0] += world.rank() == 1 ? fault : 0;
      return program.train(20).sync.statistics().shortfall;
    });
  };
  CHECK(factors_with(NAN) == factors_with(0));
}

TEST_CASE("a run of unknown length reports how much shorter its steps were") {
  const auto [distance, shortfall] = on_ranks(4, [](Communicator& world) {
    AdamOnSlope program(world, for_adam(with_outer_momentum, 0));
    program.train(60).sync.finish();
    return std::pair(program.distance(), static_cast<float>(program.sync.statistics().shortfall));
  })[0];
  CHECK(shortfall > 1.5F);
  CHECK(std::abs(shortfall * distance / distance_on_slope(for_adam("bsp")) - 1) < 0.15F);
}

TEST_CASE("only a short run of Adam with automatic momentum has its rate scaled, and only on request") {
  const auto largest_factor = [](const SyncOptions& options, Rank ranks = 2) {
    return on_ranks(
        ranks, [&](Communicator& world) { return AdamOnSlope(world, options).train(12).largest_factor; })[0];
  };
  CHECK(largest_factor(for_adam(with_outer_momentum, 499)) > 1.3F);
  CHECK(largest_factor(for_adam(with_outer_momentum, 500)) == 1);
  CHECK(largest_factor(for_adam(with_outer_momentum, 0)) == 1);
  CHECK(largest_factor(for_adam(with_outer_momentum), 1) == 1);
  for (const char* const method : {"local", "local:scale-rate=off", "local:period=4:delay=1+int4", "auto"})
    CHECK(largest_factor(for_adam(method)) == 1);
  CHECK(largest_factor(for_adam("local:warmup=12:scale-rate=on")) == 1);
  CHECK(largest_factor(for_adam("local:outer-momentum=0:scale-rate=on")) == 1);
  CHECK(largest_factor(for_adam("diloco:scale-rate=on")) == 1);
  CHECK(largest_factor({.method = with_outer_momentum, .steps = 60}) == 1);
  // Slow ranks take little noise out of the mean, as the first exchange shows.
  const auto shortfalls = on_ranks(2, [](Communicator& world) {
    return AdamOnSlope(world, for_adam("local:period=2:pace=1,0.1")).train(60).sync.statistics().shortfall;
  });
  CHECK(shortfalls[0] < 1.06);
}

TEST_CASE("auto scales the rate as its plan does") {
  const std::string option = GENERATE("", ":scale-rate=on");
  const std::string plan = "local:period=4:fragments=2:delay=1";
  const auto [planned, fixed] = on_ranks(2, [&](Communicator& world) {
    SyncOptions options = for_adam("auto" + option);
    auto header = synchronizer::journal_header(0, options.method, "");
    header.order = synchronizer::describe_order(world, options.reducer.order, true);
    options.research.replay =
        fmt::format("{}\n{}\n", synchronizer::journal_line(header), synchronizer::plan_journal_line(0, plan));
    const Values model = AdamOnSlope(world, options).train(60).w;
    return std::pair(model, AdamOnSlope(world, for_adam(plan + option)).train(60).w);
  })[0];
  CHECK(planned == fixed);
}

TEST_CASE("a run with a scaled rate resumes to the bit") {
  const SyncOptions options = for_adam(
      GENERATE(as<const char*>(), with_outer_momentum, "local:period=6:pace=1,0.5:scale-rate=on+int4"), 20);
  const std::uint64_t saved_step = GENERATE(1U, 4U, 8U, 11U);
  CAPTURE(options.method, saved_step);
  const auto differences = on_ranks(2, [&](Communicator& world) {
    Communicator other = world.split(0);
    AdamOnSlope first(world, options);
    AdamOnSlope second(other, options);
    const State saved = first.train(saved_step).sync.save();
    std::ranges::copy(first.w, second.w.begin());
    std::ranges::copy(first.m, second.m.begin());
    std::ranges::copy(first.v, second.v.begin());
    first.train(20);
    second.sync.restore(saved);
    return largest_difference(first.w, second.train(20).w);
  });
  CHECK(differences == Values{0, 0});
}

TEST_CASE("a resumed run keeps its full state if only scale-rate changes") {
  const auto differences = on_ranks(2, [&](Communicator& world) {
    Communicator other = world.split(0);
    AdamOnSlope first(world, for_adam("local:period=4:delay=1+int4", 600));
    AdamOnSlope second(other, for_adam("local:period=4:delay=1:scale-rate=on+int4", 600));
    const State saved = first.train(9).sync.save();
    std::ranges::copy(first.w, second.w.begin());
    std::ranges::copy(first.m, second.m.begin());
    std::ranges::copy(first.v, second.v.begin());
    first.train(20);
    second.sync.restore(saved);
    return largest_difference(first.w, second.train(20).w);
  });
  CHECK(differences == Values{0, 0});
}

TEST_CASE("Adam's betas must be valid, and need both moments") {
  SyncOptions options = for_adam("bsp");
  CHECK_THROWS_WITH(trained(1, options, 1), ContainsSubstring("229 first and 0 second moments"));
  options.adam_betas = {0.9, 1.0};
  CHECK_THROWS_WITH(distance_on_slope(options), ContainsSubstring("betas are 0.9 and 1"));
}
