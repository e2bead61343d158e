// Local SGD on many unequal replicas: its formulas, what a codec leaves unsent, own pace, and diverged
// replicas.
#include <fmt/format.h>
#include <fmt/ranges.h>

#include <atomic>
#include <numeric>

#include "simd/arithmetic/half.hpp"
#include "support/codecs.hpp"
#include "support/heap.hpp"
#include "support/shapes.hpp"
#include "support/standard_error.hpp"
#include "synchronizer/lockstep/weights.hpp"
#include "unit/sync/synchronizer/toy.hpp"

using namespace tutti;
using namespace tutti::toy;

namespace {

template <class Body>
auto on_shape(std::string_view text, const Body& body) {
  const Shape shape(text);
  std::vector<std::invoke_result_t<Body, Communicator&>> results(static_cast<std::size_t>(shape.ranks()));
  run_on(shape, [&](Communicator& world) { results[static_cast<std::size_t>(world.rank())] = body(world); });
  return results;
}

/// The weight of a replica at a pace of 1 / `every`.
double factor_of(std::uint64_t every) {
  return 1 / static_cast<double>(every * every);
}

/// Computes the replicas of local:period=10:delay=D, at paces of 1 / `every`.
std::vector<Values> expected_replicas(const std::vector<std::uint64_t>& every, std::uint64_t delay,
                                      std::uint64_t steps) {
  constexpr std::uint64_t period = 10;
  constexpr double h = period / (period + 16.0);
  double replicas = 0;
  double divisor = 0;
  for (const std::uint64_t each : every) {
    replicas += 1.0 / static_cast<double>(each);
    divisor += factor_of(each);
  }
  std::vector<Values> w(every.size(), Values(model_size));
  std::vector<Values> sent = w;
  Values global_model(model_size);
  Values velocity(model_size);
  for (std::uint64_t step = 1; step <= steps; ++step) {
    for (std::size_t r = 0; r < w.size(); ++r) {
      if (step % every[r] == 0) descend(w[r], static_cast<Rank>(r), step / every[r] - 1);
    }
    if (step % period == 0) sent = w;
    if (step < period + delay || (step - delay) % period != 0) continue;
    for (std::size_t i = 0; i < model_size; ++i) {
      double mean = 0;
      for (std::size_t r = 0; r < w.size(); ++r)
        mean += factor_of(every[r]) * static_cast<double>(sent[r][i] - global_model[i]) / divisor;
      const double v = velocity[i];
      const double bound = 1.5 * std::sqrt(replicas) * (1 - 1 / replicas) * mean;
      const double size = std::abs(static_cast<double>(global_model[i]) + mean);
      const double extra = std::clamp(v, std::clamp(bound, -size, 0.0), std::clamp(bound, 0.0, size));
      const double a = h * (1 - 1 / replicas) * std::min(1.0, static_cast<double>(step - delay) / 100);
      const double limit = std::abs(v) + a * size / 8;
      const double u = v + std::clamp(a * mean, -limit, limit) - h / std::sqrt(replicas) * extra;
      velocity[i] = simd::from_bfloat16(simd::to_bfloat16(static_cast<float>(u)));
      global_model[i] += static_cast<float>(mean + extra);
      for (std::size_t r = 0; r < w.size(); ++r) w[r][i] += global_model[i] - sent[r][i];
    }
  }
  return w;
}

/// The mean of the first step of all ranks.
Values mean_of_first_step(Rank ranks) {
  Values mean(model_size);
  for (Rank rank = 0; rank < ranks; ++rank) {
    for (std::size_t i = 0; i < model_size; ++i)
      mean[i] += rate * sample(rank, 0, i) / static_cast<float>(ranks);
  }
  return mean;
}

void take_only_first_step(Program& program, std::uint64_t until) {
  while (const auto request = program.sync.next(until)) {
    if (request->step == 0) program.answer(*request);
  }
}

/// Returns the heap memory that a method takes between the steps of two ranks.
double peak_bytes_per_parameter(const std::string& method) {
  constexpr std::size_t count = std::size_t{8} << 20U;
  std::vector<Values> models(2, Values(count, 1));
  std::atomic<std::size_t> before = 0;
  std::atomic<std::size_t> peak = 0;
  run_local(2, local_options(), [&](Communicator& world) {
    Values& w = models[static_cast<std::size_t>(world.rank())];
    if (world.rank() == 0) before = heap_bytes();
    world.barrier();
    Synchronizer sync(world, {{.name = "w", .values = w}}, {.method = method});
    while (const auto request = sync.next(17)) {
      w[request->step] += 1;
      if (world.rank() == 0) peak = std::max(peak.load(), heap_bytes());
    }
  });
  skip_without_heap_statistics();
  return static_cast<double>(peak - before) / (2 * count);
}

/// A fault in one gradient value of a rank.
struct Fault {
  float value;
  std::uint64_t step;
  Rank rank = 1;
  std::uint64_t steps = 1;  ///< for which it lasts

  void train(Program& program, std::uint64_t until) const {
    while (const auto request = program.sync.next(until)) {
      program.answer(*request);
      if (request->wants_gradient && program.world.rank() == rank && request->step >= step &&
          request->step - step < steps)
        program.sync.gradients()[model_size - 2] = value;
    }
  }
};

const std::vector<std::string> kinds_of_exchange{
    "local:period=4:outer-momentum=0",
    "local:period=4:outer-momentum=0.3",
    "local:period=4+int4",
    "local:period=4:fragments=2:delay=2",
    "local:period=4:fragments=2:delay=1:pace=1,0.5+blocktopk:values=2bit:density=0.5:block=64",
    "local:period=4:fragments=4:delay=1:pace=0.125+int4",
    "local:period=4:delay=1+powersgd:rank=2"};

}  // namespace

TEST_CASE("automatic outer momentum and own pace follow their formulas") {
  const auto every =
      GENERATE(std::vector<std::uint64_t>{1, 1, 1}, std::vector<std::uint64_t>{1, 5, 2, 1, 16});
  const std::uint64_t delay = GENERATE(0U, 3U);
  std::vector<double> paces;
  for (const std::uint64_t each : every) paces.push_back(1.0 / static_cast<double>(each));
  const std::string method = fmt::format("local:period=10:delay={}:pace={}", delay, fmt::join(paces, ","));
  for (const std::uint64_t steps : {47, 565}) {
    CAPTURE(method, steps);
    const auto found = on_ranks(static_cast<Rank>(every.size()), [&](Communicator& world) {
      Program program(world, {.method = method});
      program.train(steps);
      return std::pair(program.w, program.updates);
    });
    const auto expected = expected_replicas(every, delay, steps);
    for (std::size_t rank = 0; rank < every.size(); ++rank) {
      CHECK(found[rank].second == steps / every[rank]);
      CHECK(largest_difference(found[rank].first, expected[rank]) <
            2e-4F);  // a velocity may round the other way
    }
  }
}

TEST_CASE("the outer momentum is automatic unless the options describe another outer optimizer") {
  const auto model_of = [](const std::string& options) {
    return trained(3, {.method = "local:period=2" + options}, 40).front();
  };
  CHECK(model_of("") == model_of(":outer-momentum=auto"));
  CHECK(model_of("") != model_of(":outer-momentum=0"));
  CHECK(model_of(":outer-lr=0.5") == model_of(":outer-lr=0.5:outer-momentum=0"));
  CHECK(model_of(":outer-lr=1") == model_of(":outer-momentum=0"));  // a sweep must not change the optimizer
  CHECK(model_of(":nesterov=on") == model_of(":outer-momentum=0"));
}

TEST_CASE("deltas below the precision of a bf16 model add up in the global model, with any options") {
  const std::string method =
      GENERATE("local:period=4:outer-momentum=0", "local:period=4:fragments=2:outer-momentum=0",
               "diloco:period=4:outer-lr=1:outer-momentum=0");
  CAPTURE(method);
  constexpr float unit = 0x1p-7F;  // of the last place, between 1 and 2
  const auto distances = on_ranks(4, [&](Communicator& world) {
    std::vector<std::uint16_t> w(8, simd::to_bfloat16(1));
    Synchronizer sync(world, {{.name = "w", .values = {w.data(), w.size(), DType::bf16}}},
                      {.method = method});
    while (const auto request = sync.next(160)) {
      if (request->wants_gradient || request->step % 4 != 0 || world.rank() != 0) continue;
      for (std::uint16_t& value : w) value = simd::to_bfloat16(simd::from_bfloat16(value) + unit);
    }
    sync.finish();
    return (simd::from_bfloat16(w[0]) - 1) / unit;
  });
  CHECK(distances == Values(4, 40.0F / 4));
}

TEST_CASE("the mean does not overshoot if slow ranks reach the minimum too") {
  const std::string options = GENERATE("", ":outer-momentum=0", ":fragments=2:delay=9+int8");
  const std::uint64_t steps =
      GENERATE(399U, 2000U);  // the only whole exchange of the first is that of finish()
  CAPTURE(options, steps);
  CHECK(has_learned(trained(5, {.method = "local:period=400:pace=1,0.1,0.1,0.1,0.1" + options}, steps)));
}

TEST_CASE("with many slow ranks, a steep direction converges and a flat one advances") {
  const std::string options =
      GENERATE("", ":outer-momentum=0", ":outer-lr=0.7:outer-momentum=0.9:nesterov=on");
  const double pace = GENERATE(0.02, 0.1, 0.3);
  const std::string method =
      fmt::format("local:period=100{}:pace=1,{}", options, fmt::join(std::vector(7, pace), ","));
  CAPTURE(method);
  const auto models = on_ranks(8, [&](Communicator& world) {
    Values w{1, 0};
    Synchronizer sync(world, {{.name = "w", .values = w}}, {.method = method});
    while (const auto request = sync.next(3000)) {
      if (request->wants_gradient) continue;
      w[0] *= 0.1F;
      w[1] += 1;
    }
    return w;
  });
  CHECK(std::abs(models[0][0]) < 0.01F);
  CHECK(models[0][1] > 3000 / 3);
}

TEST_CASE("slow ranks that go on alone take their own steps at full length") {
  Values alone(model_size);
  for (std::uint64_t batch = 0; batch < 10; ++batch) descend(alone, 1, batch);
  const auto models = on_ranks(2, [](Communicator& world) {
    Program program(world, {.method = "local:period=8:pace=1,0.25"});
    program.train_batches(world.rank() == 0 ? 0 : 1000, 40);
    program.sync.finish();
    return program.w;
  });
  CHECK(largest_difference(models[0], alone) < 2e-6F);
}

TEST_CASE("there is one warning about untaken steps if all of the fastest ranks have run out of data") {
  const auto row = GENERATE(table<std::string, Rank, bool>({{"1,0.25,0.25", 0, true},
                                                            {"0.25,0.5,1", 2, true},
                                                            {"1,1,0.25", 0, false},
                                                            {"1,1,0.25", 2, false},
                                                            {"1,0.25,0.25", -1, false}}));
  const std::string method = "local:period=8:pace=" + std::get<0>(row);
  const Rank runs_out = std::get<1>(row);
  const std::string log = standard_error_of([&] {
    run_local(3, local_options(), [&](Communicator& world) {
      Program program(world, {.method = method});
      program.train_batches(world.rank() == runs_out ? 1 : 1000, 40);
      program.sync.finish();
    });
  });
  CAPTURE(method, runs_out, log);
  constexpr std::string_view warning = "the fastest ranks have run out of data";
  CHECK((log.find(warning) != std::string::npos) == std::get<2>(row));
  CHECK(log.find(warning) == log.rfind(warning));
}

TEST_CASE("what a codec has not sent stays in the replicas, in every shape", "[slow]") {
  const std::string_view shape = GENERATE("a1:3", "a1:2 a2:3", "a1:2 b1:3 a2:3 a3:2");
  const Shape placed(shape);
  const Values mean = mean_of_first_step(placed.ranks());
  for (const std::string& codec : some_codec_specs([](const Codec& each) { return each.has_feedback(); })) {
    CAPTURE(shape, codec);
    const auto found = on_shape(shape, [&](Communicator& world) {
      Program program(world, {.method = "local:period=2:fragments=2", .reducer = {.codec = codec}});
      take_only_first_step(program, 6);
      const Values replica = program.w;
      const State saved = program.sync.save();
      std::size_t kept = 0;
      for (const auto& [name, value] : saved.entries()) {
        if (name.ends_with("/residual")) kept += saved.array<float>(name).size();
      }
      program.sync.finish();
      return std::tuple(replica, kept, program.w);
    });
    std::size_t kept = 0;
    for (std::size_t rank = 0; rank < found.size(); ++rank) {
      const auto& [replica, own_kept, last] = found[rank];
      kept += own_kept;
      CHECK(largest_difference(last, mean) < 0.02F * rate);  // two roundings to int8
      // The replicas of a node or site are one sender.
      const auto first =
          std::ranges::find(placed.top_groups(), placed.top_groups()[rank]) - placed.top_groups().begin();
      if (placed.top_group_sizes().size() > 1)
        CHECK(largest_difference(replica, std::get<0>(found[static_cast<std::size_t>(first)])) < 1e-6F);
    }
    // All ranks together keep one residual: that of the owners.
    CHECK(kept == (codecs::make_codec(codec)->aggregation() == Aggregation::by_owner ? model_size : 0));
  }
}

TEST_CASE("deltas that fill only some of the rails lose nothing") {
  const std::string_view shape = GENERATE("a1:3 a2:4", "a1:2 a2:2 b1:2 b2:2");
  constexpr std::size_t count = 125'001;  // two rails with int4
  const auto delta = [](std::size_t i) { return static_cast<float>(i * 7919 % 101) / 100; };
  const auto errors = on_shape(shape, [&](Communicator& world) {
    Values w(2 * count + 7);
    Synchronizer sync(world,
                      {{.name = "a", .values = std::span(w).first(count)},
                       {.name = "b", .values = std::span(w).subspan(count, 7), .compress = false},
                       {.name = "c", .values = std::span(w).last(count)}},
                      {.method = "local:period=1+int4"});
    while (const auto request = sync.next(5)) {
      if (request->wants_gradient || request->step > 0) continue;
      for (std::size_t i = 0; i < w.size(); ++i) w[i] = delta(i + static_cast<std::size_t>(world.rank()));
    }
    Values mean(w.size());
    for (std::size_t i = 0; i < w.size(); ++i) {
      for (Rank rank = 0; rank < world.size(); ++rank)
        mean[i] += delta(i + static_cast<std::size_t>(rank)) / static_cast<float>(world.size());
    }
    return largest_difference(w, mean);
  });
  // One exchange is wrong by up to 0.1, and each further one sends most of what remains.
  CHECK(std::ranges::max(errors) < 1e-3F);
}

TEST_CASE("the averaged model is the mean of the replicas, and changes no later result") {
  const std::string_view shape = GENERATE("a1:3", "a1:2 a2:3");
  const std::string method =
      GENERATE("local:period=8:fragments=2:delay=3", "local:period=8:fragments=2:delay=3+int4",
               "local:period=8:delay=3+topk:density=0.1");
  CAPTURE(shape, method);
  const auto found = on_shape(shape, [&](Communicator& world) {
    Program plain(world, {.method = method});
    plain.train(30);
    plain.sync.finish();
    Program program(world, {.method = method});
    float error = 0;
    for (std::uint64_t step = 1; step <= 30; ++step) {
      program.train(step);
      Values mean = program.w;
      world.allreduce(mean, Op::average);
      program.sync.use_averaged_model();
      error = std::max(error, largest_difference(program.w, mean));
      program.sync.use_own_model();
    }
    program.sync.finish();
    return std::pair(error, program.w == plain.w);
  });
  for (const auto& [error, is_same] : found) {
    // The global model would be 0.5 away. Changes reach 1, and int4 rounds twice by a fourteenth of that.
    CHECK(error < (method.find('+') == std::string::npos ? 1e-6F : 0.14F));
    CHECK(is_same);
  }
}

TEST_CASE("parameters that skip the codec are averaged exactly, in the fragments that the program chooses",
          "[slow]") {
  const std::string_view shape = GENERATE("a1:3", "a1:2 a2:3", "a1:2 b1:3 a2:3");
  const Values mean = mean_of_first_step(Shape(shape).ranks());
  for (const std::string& codec : some_codec_specs()) {
    CAPTURE(shape, codec);
    const auto found = on_shape(shape, [&](Communicator& world) {
      Values w(model_size);
      const auto part = [&](std::size_t first, std::size_t count) {
        return std::span(w).subspan(first, count);
      };
      Synchronizer sync(
          world,
          {{.name = "a", .values = part(0, 64), .rows = 8},
           {.name = "b", .values = part(64, 7), .compress = false},
           {.name = "c", .values = part(71, 128), .rows = 8},
           {.name = "d", .values = part(199, 10), .compress = false, .fragment = 1},
           {.name = "e", .values = part(209, 20), .fragment = 1}},
          {.method = "local:period=2:fragments=2:outer-momentum=0", .reducer = {.codec = codec}});
      std::vector<Values> after;
      for (std::uint64_t until = 1; until <= 2; ++until) {
        while (const auto request = sync.next(until)) {
          if (!request->wants_gradient && until == 1) descend(w, world.rank(), 0);
        }
        after.push_back(w);
      }
      sync.finish();
      after.push_back(w);
      return after;
    });
    const auto error = [&](const Values& w, std::ptrdiff_t first, std::ptrdiff_t last) {
      return largest_difference(Values(w.begin() + first, w.begin() + last),
                                Values(mean.begin() + first, mean.begin() + last));
    };
    for (const std::vector<Values>& after : found) {
      CHECK(error(after[0], 64, 71) < 1e-7F);
      CHECK(error(after[0], 199, 209) > 1e-3F);
      CHECK(error(after[1], 199, 209) < 1e-7F);
      CHECK(after[2] == found[0][2]);
      if (codecs::make_codec(codec)->has_feedback()) CHECK(largest_difference(after[2], mean) < 0.02F * rate);
    }
  }
}

TEST_CASE("fragments of the program must be in order, and as many as the method has") {
  run_local(1, local_options(), [](Communicator& world) {
    Values w(2);
    const auto create = [&](std::size_t first, std::size_t second, const char* method) {
      Synchronizer(world,
                   {{.name = "a", .values = std::span(w).first(1), .fragment = first},
                    {.name = "b", .values = std::span(w).last(1), .fragment = second}},
                   {.method = method});
    };
    CHECK_THROWS_WITH(create(1, 0, "local:fragments=2"), ContainsSubstring("'a' is in fragment 1"));
    CHECK_THROWS_WITH(create(0, 2, "local:fragments=3"), ContainsSubstring("without gaps"));
    for (const char* const method : {"local:fragments=3", "bsp", "auto"})
      CHECK_THROWS_WITH(create(0, 1, method), ContainsSubstring("use local:fragments=2"));
  });
}

TEST_CASE("one rank may save alone with an exchange in flight, and such states resume to the bit") {
  const std::string_view shape = GENERATE("a1:3", "a1:2 a2:3", "a1:2 b1:3 a2:3");
  const SyncOptions options{
      .method = GENERATE("local:period=4:delay=3+int4", "local:period=4:delay=3+topk:density=0.1")};
  CAPTURE(shape, options.method);
  const auto found = on_shape(shape, [&](Communicator& world) {
    Program plain(world, options);
    plain.train(15);
    plain.sync.finish();
    Communicator others = world.split(0, world.rank());
    Program program(world, options);
    Values w;
    State saved;
    while (const auto request = program.sync.next(15)) {
      // Ranks take turns, so a collective in save() would deadlock.
      for (Rank turn = 0; request->wants_gradient && request->step == 9 && turn < world.size(); ++turn) {
        if (turn == world.rank()) std::tie(w, saved) = std::pair(program.w, program.sync.save());
        others.barrier();
      }
      program.answer(*request);
    }
    program.sync.finish();
    Program resumed(world, options);
    std::ranges::copy(w, resumed.w.begin());
    resumed.sync.restore(saved);
    resumed.train(15);
    resumed.sync.finish();
    return std::pair(program.w == plain.w, resumed.w == plain.w);
  });
  CHECK(found == std::vector(found.size(), std::pair(true, true)));
}

TEST_CASE("a deferred broadcast takes place in restore(), and equal replicas are their own averaged model") {
  const auto found = on_shape("a1:2 a2:1", [](Communicator& world) {
    Values w(100, static_cast<float>(world.rank() + 1));
    Synchronizer sync(world, {{.name = "w", .values = w}},
                      {.method = "local+int4", .hooks = {.defers_broadcast = true}});
    const float before = w[0];
    State first;
    first.set_integer("step", 0);
    first.set_integer("ranks_differ", 0);
    sync.restore(first);
    const float after = w[0];
    while (sync.next(3)) std::iota(w.begin(), w.end(), 0.5F);
    const Values loaded = w;
    sync.use_averaged_model();
    const bool is_exact = w == loaded;
    sync.finish();
    return std::pair(before - after, is_exact ? 1 : 0);
  });
  CHECK(found == std::vector<std::pair<float, int>>{{0, 1}, {1, 1}, {2, 1}});
}

TEST_CASE("with int4 and four fragments, two ranks need at most 11 bytes for each parameter", "[slow]") {
  const double bytes = peak_bytes_per_parameter("local:period=8:fragments=4:delay=2+int4");
  CHECK(bytes > 9);
  CHECK(bytes <= 11);
}

TEST_CASE("without a codec or a delay, local needs 10 bytes for each parameter, or 8 without momentum",
          "[slow]") {
  const auto [method, expected] =
      GENERATE(table<const char*, double>({{"local", 10}, {"local:outer-momentum=0", 8}}));
  CAPTURE(method);
  const double bytes = peak_bytes_per_parameter(method);
  CHECK(bytes >= expected);
  CHECK(bytes < expected + 1);  // for messages
}

TEST_CASE("one bad value costs one drop, whenever it occurs", "[slow]") {
  const std::string_view shape = GENERATE("a1:2", "a1:2 a2:3");
  const float value = GENERATE(NAN, 1e30F);
  constexpr std::uint64_t steps = 60;
  for (const std::string& method : kinds_of_exchange) {
    // Before the first exchange, in a settled run, and too late for any but that of finish().
    for (const std::uint64_t step : {1, 21, 59}) {
      // There is then nothing to compare with: no other step, no earlier change, and a model of zeros.
      if (step == 1 && shape == "a1:2" && method.find("pace=0.125") != std::string::npos) continue;
      CAPTURE(shape, value, method, step);
      const auto found = on_shape(shape, [&](Communicator& world) {
        Program program(world, {.method = method}, 0.3F);
        Fault{value, step}.train(program, step + 1);
        program.sync.use_averaged_model();
        const float evaluated = largest_difference(program.w, Values(model_size, 1));
        program.sync.use_own_model();
        program.train(steps);
        program.sync.finish();
        return std::tuple(program.w, program.sync.statistics().drops, evaluated);
      });
      std::vector<Values> models;
      for (std::size_t rank = 0; rank < found.size(); ++rank) {
        const auto& [model, drops, evaluated] = found[rank];
        models.push_back(model);
        CHECK(drops == (rank == 1 ? 1 : 0));
        CHECK(evaluated < 1.1F);
      }
      CHECK(has_learned(models));
    }
  }
}

TEST_CASE("an exchange without the diverged replica is the mean of the others") {
  const float value = GENERATE(INFINITY, -1e6F);
  const std::string method = GENERATE("local:period=2", "local:period=2:outer-momentum=0");
  const auto found = on_ranks(3, [&](Communicator& world) {
    Program program(world, {.method = method}, 0.5F);
    program.train(2);
    Values own = program.w;
    Values velocity = program.velocity;
    for (const std::uint64_t batch : {2, 3}) {
      for (std::size_t i = 0; i < model_size; ++i) {
        velocity[i] = 0.5F * velocity[i] + own[i] - sample(world.rank(), batch, i);
        own[i] -= rate * velocity[i];
      }
    }
    Fault{value, 3}.train(program, 4);
    const bool restarts =
        program.velocity == Values(model_size) && (program.sync.next(), program.sync.next()->update == 1);
    return std::tuple(own, program.w, restarts);
  });
  Values mean(model_size);
  for (std::size_t i = 0; i < model_size; ++i)
    mean[i] = (std::get<0>(found[0])[i] + std::get<0>(found[2])[i]) / 2;
  for (std::size_t rank = 0; rank < 3; ++rank) {
    CHECK(largest_difference(std::get<1>(found[rank]), mean) < 2e-4F);  // the outer momentum has barely begun
    CHECK(std::get<2>(found[rank]) == (rank == 1));
  }
}

TEST_CASE("what a codec has left over is not amplified when all fast replicas diverge at once") {
  const std::string method = fmt::format("local:period=20:pace=1,1,{}+{}", GENERATE(0.25, 0.05),
                                         GENERATE("int4", "blocktopk:values=2bit:density=0.15:block=64"));
  CAPTURE(method);
  const auto models = on_ranks(3, [&](Communicator& world) {
    Program program(world, {.method = method});
    Fault{NAN, 30, std::min(world.rank(), 1)}.train(program, 40);
    program.sync.use_averaged_model();
    return program.w;
  });
  // The model moves from 0 to about 1, and sparse deltas have not arrived completely yet.
  CHECK(largest_difference(models[0], Values(model_size, 1)) < 1.5F);
}

TEST_CASE("a run that is saved and resumed around a bad value has the same bits") {
  for (const std::string& method : kinds_of_exchange) {
    for (const std::uint64_t pause : {20, 22, 24, 25, 26}) {
      CAPTURE(method, pause);
      const auto same = on_ranks(3, [&](Communicator& world) {
        const Fault fault{3000, 21};
        Program whole(world, {.method = method}, 0.3F);
        fault.train(whole, pause);
        Program resumed(world, {.method = method}, 0.3F);
        const State state = whole.sync.save();
        std::ranges::copy(whole.w, resumed.w.begin());
        std::ranges::copy(whole.velocity, resumed.velocity.begin());
        resumed.sync.restore(state);
        for (Program* const program : {&whole, &resumed}) {
          fault.train(*program, 40);
          program->sync.finish();
        }
        return int{whole.w == resumed.w && largest_difference(whole.w, Values(model_size, 1)) < 0.3F};
      });
      CHECK(same == std::vector(3, 1));
    }
  }
}

TEST_CASE("a replica that stays bad is named in an error, and one that recovers is not") {
  for (const std::string& method : kinds_of_exchange) {
    CAPTURE(method);
    const auto errors = on_ranks(3, [&](Communicator& world) -> std::string {
      Program program(world, {.method = method});
      for (const std::uint64_t step : {9, 41, 73, 105}) Fault{NAN, step, 2}.train(program, step + 20);
      if (world.rank() == 2 && program.sync.statistics().drops != 4) return "wrong number of drops";
      try {
        Fault{1e20F, 140, 2, 1000}.train(program, 170);
      } catch (const DivergenceError& error) {
        return error.what();
      }
      return "no error";
    });
    for (const std::string& error : errors)
      CHECK_THAT(error, ContainsSubstring("rank 2") && ContainsSubstring("diverged 3 times"));
  }
}

TEST_CASE("the buffers of a diverged replica do not reach the averaged model") {
  const std::string method = GENERATE("local:period=4", "local:period=4:delay=2+int8");
  const std::uint64_t steps = GENERATE(6U, 9U, 10U, 20U);
  const Role role = GENERATE(Role::buffer, Role::statistic);
  const auto found = on_ranks(3, [&](Communicator& world) {
    Values w(8, 1);
    Values running_mean{2, INFINITY};
    Synchronizer sync(world,
                      {{.name = "w", .values = w}, {.name = "mean", .values = running_mean, .role = role}},
                      {.method = method});
    while (const auto request = sync.next(steps)) {
      if (world.rank() == 0 && request->step == 5 && request->wants_gradient) w[0] = running_mean[0] = NAN;
    }
    sync.use_averaged_model();
    const Values evaluated = running_mean;
    sync.use_own_model();
    sync.finish();
    return std::pair(evaluated, running_mean);
  });
  CHECK(found == std::vector(3, std::pair(Values{2, INFINITY}, Values{2, INFINITY})));
}

TEST_CASE("no healthy replica is dropped, however its changes differ from others or from earlier ones") {
  // Each case gives the size of a rank's step.
  using Size = float (*)(Rank, std::uint64_t);
  const Size size =
      GENERATE(Size{[](Rank, std::uint64_t step) { return step < 12 ? 1e-4F : 1.0F; }},  // all jump
               Size{[](Rank rank, std::uint64_t) { return rank == 0 ? 1.0F : 0.0F; }},   // only one learns
               Size{[](Rank rank, std::uint64_t step) {
                 return rank == 0 && step > 20 ? 1e-3F : 1e-7F;
               }},  // all are tiny
               Size{[](Rank rank, std::uint64_t) { return rank == 0 ? 1.0F : 0.05F; }});
  const std::string method = GENERATE("local:period=4", "local:period=4:fragments=2:delay=1");
  constexpr std::uint64_t steps = 41;
  const auto found = on_ranks(3, [&](Communicator& world) {
    Values w(8, 1);
    Synchronizer sync(world, {{.name = "w", .values = w}}, {.method = without_outer_momentum(method)});
    while (const auto request = sync.next(steps)) {
      for (float& value : w) value += request->wants_gradient ? 0 : size(world.rank(), request->step);
    }
    sync.finish();
    return std::pair(w[7], sync.statistics().drops);
  });
  float expected = 1;
  for (std::uint64_t step = 0; step < steps; ++step)
    expected += (size(0, step) + size(1, step) + size(2, step)) / 3;
  for (const auto& [value, drops] : found) {
    CHECK(drops == 0);
    CHECK(std::abs(value - expected) < 1e-4F);
  }
}

TEST_CASE("a fragment that only the data of one rank touch makes no replica bad") {
  const std::uint64_t first_step = GENERATE(0U, 30U);
  const auto drops = on_ranks(2, [&](Communicator& world) {
    Values w(16, 1);
    Synchronizer sync(world, {{.name = "w", .values = w}},
                      {.method = "local:period=4:fragments=4:delay=1+int4"});
    while (const auto request = sync.next(60)) {
      for (std::size_t i = 0; !request->wants_gradient && i < w.size(); ++i) {
        const bool is_touched =
            i >= 8 || (std::cmp_equal(i / 4, world.rank()) && request->step >= first_step);
        w[i] += is_touched ? 0.1F : -1e-5F;  // the others have only weight decay
      }
    }
    sync.finish();
    return sync.statistics().drops;
  });
  CHECK(drops == std::vector<std::uint64_t>{0, 0});
}

TEST_CASE("a rank without data counts by the size of its remainder") {
  const auto [remainder, divisor] =
      GENERATE(table<float, double>({{0.0F, 1}, {2.0F, 1.5}, {4.0F, 2}, {9.0F, 2}}));
  const std::vector<synchronizer::DeltaReport> reports{{.norm = 4, .has_data = true}, {.norm = remainder}};
  CHECK(synchronizer::weights_of(reports, {true, true}, synchronizer::ReplicaMap(2)).divisor == divisor);
}

TEST_CASE("the divisor keeps the scale of the fastest replica if only slower ones are included") {
  const float pace = GENERATE(1.0F, 0.5F, 0.125F);
  const std::vector<synchronizer::DeltaReport> reports{
      {.norm = 1, .has_data = true}, {.norm = 1, .pace = pace, .factor = pace * pace, .has_data = true}};
  CHECK(synchronizer::weights_of(reports, {false, true}, synchronizer::ReplicaMap(2)).divisor == 1);
}

TEST_CASE("what ranks without data have not sent keeps its weight") {
  const std::string method =
      GENERATE("local:period=4+topk:density=0.05",
               "local:period=4:fragments=4:delay=1+blocktopk:density=0.15", "local:period=4+int4");
  const std::uint64_t extra = GENERATE(1U, 6U);
  CAPTURE(method, extra);
  const auto slope = [](std::size_t i) { return 1 + static_cast<float>(i % 13) / 13; };
  const auto models = on_ranks(6, [&](Communicator& world) {
    Values w(1024);
    Synchronizer sync(world, {{.name = "w", .values = w}}, {.method = without_outer_momentum(method)});
    for (std::uint64_t step = 0; step < 64 + (world.rank() == 0 ? extra : 0); ++step) {
      sync.next();
      sync.next();
      for (std::size_t i = 0; i < w.size(); ++i) w[i] += slope(i);
    }
    sync.finish();
    return w;
  });
  float steps = 0;
  for (std::size_t i = 0; i < models[0].size(); ++i) steps += models[0][i] / slope(i) / 1024;
  CHECK(steps > 63.9F);
  CHECK(steps < 64.5F + static_cast<float>(extra));
}

TEST_CASE("a bad value on the only rank with data does not end the run") {
  const std::string method = GENERATE("local:period=4", "local:period=4:delay=1+int4");
  const auto models = on_ranks(3, [&](Communicator& world) {
    Program program(world, {.method = method});
    if (world.rank() == 1)
      Fault{NAN, 50}.train(program, 70);
    else
      program.train_batches(40, 70);
    program.sync.finish();
    return program.w;
  });
  CHECK(has_learned(models));
}

TEST_CASE("a replica whose second moment has become infinite is reset") {
  const auto found = on_ranks(2, [&](Communicator& world) {
    Values w(8);
    Values moment(8, 1);
    Synchronizer sync(
        world, {{.name = "w", .values = w}, {.name = "v", .values = moment, .role = Role::second_moment}},
        {.method = "local:period=4+int4"});
    while (const auto request = sync.next(20)) {
      if (world.rank() == 1 && request->step == 9) std::ranges::fill(moment, INFINITY);
    }
    return std::pair(moment[0], sync.statistics().drops);
  });
  CHECK(found == std::vector<std::pair<float, std::uint64_t>>{{1, 0}, {0, 1}});
}

namespace {

/// Undoes the rounding of means to bf16, for small whole numbers.
Values rounded(Values values) {
  for (float& value : values) value = std::round(value);
  return values;
}

/// A program whose second moments change only where a test sets them.
struct WithMoments {
  WithMoments(Communicator& world, const std::string& method, std::size_t count = 8)
      : w(count),
        moments(count, 1 + 2 * static_cast<float>(world.rank())),
        sync(world,
             {{.name = "w", .values = w}, {.name = "v", .values = moments, .role = Role::second_moment}},
             {.method = method}) {}

  Values after(std::uint64_t step) {
    while (sync.next(step)) {
    }
    return rounded(moments);
  }

  Values w;
  Values moments;
  Synchronizer sync;
};

}  // namespace

TEST_CASE("second moments are averaged part by part, after the delay, and in one of so many periods") {
  const std::string codec = GENERATE("", "+int4");
  const auto found = on_shape(GENERATE("a1:4", "a1 a2:3"), [&](Communicator& world) {
    WithMoments program(world, "local:period=4:fragments=2:delay=1:second-moment=3" + codec, 2);
    std::vector seen{program.after(2), program.after(3), program.after(5)};
    std::ranges::fill(program.moments, 2 * seen[0][0]);
    seen.push_back(program.after(14));
    // A large gradient during the delay is in the momentum, so it must not vanish from the second moment.
    if (world.rank() == 0) program.moments[0] = 400;
    seen.push_back(program.after(17));
    return seen;
  });
  for (std::size_t rank = 0; rank < found.size(); ++rank) {
    const float own = 1 + 2 * static_cast<float>(rank);
    CHECK(found[rank] ==
          std::vector<Values>{
              {own, own}, {4, own}, {4, 4}, {2 * own, 2 * own}, {rank == 0 ? 406.0F : 8.0F, 8}});
  }
}

TEST_CASE("a bad second moment does not reach the other replicas") {
  const float bad = GENERATE(1e7F, 3e38F, INFINITY, NAN);
  const std::string method =
      GENERATE("local:period=4:second-moment=1", "local:period=4:delay=2:second-moment=1+int4");
  const auto moments = on_ranks(GENERATE(2, 3), [&](Communicator& world) {
    WithMoments program(world, method);
    program.after(1);
    if (world.rank() == 1) program.moments[3] = bad;
    return program.after(11);
  });
  CHECK(moments[0] == Values(8, 1));
}

TEST_CASE("a mean of second moments in flight is part of the saved state") {
  const std::string method = "local:period=4:delay=2:second-moment=8";
  const auto found = on_ranks(3, [&](Communicator& world) {
    WithMoments first(world, method);
    first.after(5);
    const State state = first.sync.save();
    WithMoments second(world, method);
    second.sync.restore(state);
    const Values restored = second.moments;
    first.after(6);
    return std::vector{restored, second.after(6), second.moments, first.moments};
  });
  CHECK(found[0][0] == Values(8, 1));
  CHECK(found[0][1] == Values(8, 3));
  CHECK(found[0][2] == found[0][3]);
}

// A step changes them by less than bf16 resolves, and with a long delay all steps are taken during one.
TEST_CASE("second moments follow the gradients, with any period and delay", "[slow]") {
  constexpr float beta = 0.999F;
  constexpr int steps = 1000;
  const float square = GENERATE(0.0F, 2.0F);  // the mean of the squared gradients
  const std::string schedule = GENERATE(as<std::string>(), "period=1", "period=4", "period=4:delay=2",
                                        "period=4:delay=4", "period=4:fragments=2:delay=2");
  CAPTURE(schedule);
  const auto moments = on_ranks(3, [&](Communicator& world) {
    WithMoments program(world, "local:second-moment=1:" + schedule, 64);
    for (std::size_t i = 0; i < 64; ++i) program.moments[i] = 1 + static_cast<float>(i) / 64;
    while (const auto request = program.sync.next(steps)) {
      if (request->wants_gradient) continue;
      for (float& moment : program.moments)
        moment = beta * moment + (1 - beta) * square * static_cast<float>(world.rank());
    }
    return program.moments;
  });
  const float mean = std::accumulate(moments[0].begin(), moments[0].end(), 0.0F) / 64;
  const float expected = square + (1.5F - square) * std::pow(beta, static_cast<float>(steps));
  CHECK(std::abs(mean / expected - 1) < 0.03F);
}

TEST_CASE("the mean of second moments fits the bias correction of each rank") {
  constexpr float beta = 0.999F;
  const auto [method, batches_of_rank_0] = GENERATE(table<std::string, int>(
      {{"local:period=8:second-moment=1:pace=0.125,1,1", 400}, {"local:period=8:second-moment=1", 10}}));
  CAPTURE(method);
  // Rank 0 has gradients only for element 0, and the others only for element 1.
  const auto corrected = on_ranks(3, [&, setting = method, limit = batches_of_rank_0](Communicator& world) {
    WithMoments program(world, setting, 2);
    std::ranges::fill(program.moments, 0.0F);
    float correction = 0;
    for (int batches = 0; (world.rank() > 0 || batches < limit) && program.sync.next(400); ++batches) {
      program.sync.next(400);
      for (float& moment : program.moments) moment *= beta;
      program.moments[world.rank() == 0 ? 0 : 1] += 1 - beta;
      correction = beta * correction + 1 - beta;
    }
    while (program.sync.next_without_data(400)) {
    }
    return Values{program.moments[0] / correction, program.moments[1] / correction};
  });
  for (const Values& moments : corrected) {
    CHECK(moments[0] > 0);
    CHECK(moments[1] > moments[0]);
    CHECK(std::hypot(moments[0], moments[1]) < 1.05F);
  }
  CHECK(corrected[1][1] > 0.85F);
}

TEST_CASE("ranks with different paces share the size of their second moments once the bias has faded") {
  const auto moments = on_ranks(2, [&](Communicator& world) {
    WithMoments program(world, "local:period=200:second-moment=1:pace=1,0.8");
    return std::vector{program.after(3000), program.after(4000)};
  });
  CHECK(moments[0] == std::vector{Values(8, 1), Values(8, 2)});
  CHECK(moments[1] == std::vector{Values(8, 3), Values(8, 2)});
}

TEST_CASE("ranks without second moments do not dilute the mean") {
  const auto moments = on_ranks(4, [&](Communicator& world) {
    WithMoments program(world, "local:period=2:second-moment=1");
    if (world.rank() >= 2) std::ranges::fill(program.moments, 0.0F);
    return program.after(2);
  });
  CHECK(moments == std::vector{Values(8, 2), Values(8, 2), Values(8, 0), Values(8, 0)});
}

TEST_CASE("the second moments of a dropped replica do not count") {
  const auto moments = on_ranks(3, [&](Communicator& world) {
    WithMoments program(world, "local:period=2:second-moment=1");
    program.after(1);
    if (world.rank() == 2) program.w[0] = NAN;
    return program.after(2);
  });
  CHECK(moments == std::vector{Values(8, 1), Values(8, 3), Values(8, 0)});
}

TEST_CASE("second moments add half to three quarters of the bytes of fp32 changes, in every shape",
          "[slow]") {
  const auto bytes_with = [shape = GENERATE("a1 a2", "a1 a2 a3 a4", "a1:2 a2:3", "a1:2 a2:2 b1:2 b2:2")](
                              const std::string& method) {
    const std::vector<double> sent = on_shape(shape, [&](Communicator& world) {
      WithMoments program(world, method, 1 << 20);
      const std::uint64_t before = program.sync.statistics().sent_bytes;
      program.after(4);
      return static_cast<double>(program.sync.statistics().sent_bytes - before);
    });
    return std::accumulate(sent.begin(), sent.end(), 0.0);
  };
  const double ratio = bytes_with("local:period=2:second-moment=1") / bytes_with("local:period=2");
  CHECK(ratio > 1.45);
  CHECK(ratio < 1.76);  // between levels, partial sums travel as fp32
}

TEST_CASE("second-moment= is refused without second moments") {
  CHECK_THROWS_WITH(trained(2, {.method = "local:second-moment=1"}, 1),
                    ContainsSubstring("needs an optimizer with second moments"));
}

TEST_CASE("a diverged replica is dropped also without a witness, or with a bad one") {
  const std::string method = GENERATE("local:period=4", "local:period=4:delay=1+int4");
  const std::uint64_t steps = GENERATE(43U, 60U);
  const bool others_train = GENERATE(false, true);
  CAPTURE(method, steps, others_train);
  const auto models = on_ranks(3, [&](Communicator& world) {
    Program program(world, {.method = method});
    if (world.rank() == 1 || others_train)
      Fault{world.rank() == 1 ? 1e4F : 1e8F, 41, std::max(world.rank(), 1)}.train(program, steps);
    else
      program.train_batches(36, steps);
    program.sync.finish();
    return program.w;
  });
  CHECK(has_learned(models));
}

TEST_CASE("a warm restart of the learning rate is no fault, even if no other rank has data") {
  const std::string method = GENERATE("local:period=1", "local:period=2:fragments=2:delay=1");
  const auto found = on_ranks(2, [&](Communicator& world) {
    Values w(8);
    Synchronizer sync(world, {{.name = "w", .values = w}}, {.method = method});
    while (const auto request = world.rank() == 0 ? sync.next(40) : sync.next_without_data(40)) {
      for (float& value : w) value += request->wants_gradient ? 0 : request->step % 30 < 4 ? 1 : 0x1p-12F;
    }
    sync.finish();
    return std::pair(std::round(w[0]), sync.statistics().drops);
  });
  CHECK(found.front() == std::pair(8.0F, std::uint64_t{0}));
}

TEST_CASE("a warm restart is no fault after steps of bsp, or if a slow rank has not felt it yet") {
  // The rate rises in step 42. Of the steps 40 to 43, the slow rank takes only 41, or none.
  const std::string method =
      fmt::format("local:period=4:warmup={}:pace=1,{}", GENERATE(0, 36, 40), GENERATE(0.167, 0.01));
  CAPTURE(method);
  const auto drops = on_ranks(2, [&](Communicator& world) {
    Values w(8, 30);
    Synchronizer sync(world, {{.name = "w", .values = w}}, {.method = method});
    while (const auto request = sync.next(44)) {
      for (float& value : w) value += request->wants_gradient ? 0 : request->step % 42 < 4 ? 1 : 0x1p-12F;
    }
    return sync.statistics().drops;
  });
  CHECK(drops.front() == 0);
}

TEST_CASE("an evaluation after a drop changes no later buffer") {
  const std::string method = GENERATE("local:period=4", "local:period=4:delay=1");
  const auto final_buffers = [&](std::uint64_t interval) {
    return on_ranks(2, [&](Communicator& world) {
      Values w(8, 1);
      Values sum(1);
      Synchronizer sync(world,
                        {{.name = "w", .values = w}, {.name = "sum", .values = sum, .role = Role::statistic}},
                        {.method = method});
      for (std::uint64_t until = interval; until <= 16; until += interval) {
        while (const auto request = sync.next(until)) {
          sum[0] += static_cast<float>(world.rank());
          if (world.rank() == 1 && request->step == 5) w[0] = NAN;
        }
        sync.use_averaged_model();
        sync.use_own_model();
      }
      return sum;
    });
  };
  CHECK(final_buffers(1) == final_buffers(16));
}
