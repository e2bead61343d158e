#include "tutti/reducer.hpp"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <limits>
#include <mutex>
#include <random>
#include <set>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "base/random.hpp"
#include "support/amount.hpp"
#include "support/catch.hpp"
#include "support/codecs.hpp"
#include "support/local.hpp"
#include "unit/compression/reducer/unready_gradients.hpp"

using namespace tutti;

namespace {

std::vector<Reducer::Parameter> parameters_of(std::size_t count) {
  std::vector<Reducer::Parameter> parameters;
  for (std::size_t i = 0; i < count; ++i)
    parameters.push_back(
        {.name = "layer" + std::to_string(i), .count = 100 + 980 * (i % 5), .rows = i % 2 == 0 ? 20U : 0U});
  return parameters;
}

float value(std::size_t parameter, std::size_t element, Rank rank, int step) {
  base::Random random(parameter * 1000 + element, static_cast<std::uint64_t>(rank * 100 + step));
  return static_cast<float>(random.normal());
}

void fill(Reducer& reducer, std::size_t parameter, Rank rank, int step) {
  const auto view = reducer.gradient(parameter);
  for (std::size_t i = 0; i < view.size(); ++i) view[i] = value(parameter, i, rank, step);
}

LocalOptions options_of(int way, bool thread) {
  LocalOptions options;
  options.shared_memory = way == 1 || way == 2;
  if (way >= 2) options.nodes = {0, 0, 1, 1};
  options.background_thread = thread;
  options.core.timeout = Seconds(60);
  return options;
}

/// Returns the averages of several steps, by parameter. `seed` selects the order in which
/// gradients become ready.
std::vector<float> averages(Communicator& world, const ReducerOptions& options, int seed) {
  const auto parameters = parameters_of(12);
  Reducer reducer(world, parameters, options);
  std::vector<float> result;
  for (int step = 0; step < 3; ++step) {
    std::vector<std::size_t> order;
    for (std::size_t i = parameters.size(); i-- > 0;) order.push_back(i);
    // The order differs between ranks and between steps.
    if (seed != 0)
      std::ranges::shuffle(order, std::mt19937(static_cast<unsigned>(seed * 10 + step + world.rank())));
    for (const std::size_t i : order) {
      fill(reducer, i, world.rank(), step);
      reducer.ready(i);
    }
    reducer.finish();
    for (std::size_t i = 0; i < parameters.size(); ++i) {
      const auto view = reducer.gradient(i);
      result.insert(result.end(), view.begin(), view.end());
    }
  }
  return result;
}

}  // namespace

TEST_CASE("the bits do not depend on bucket size, order of readiness or backend") {
  std::mutex mutex;
  std::set<std::vector<float>> results;
  for (const int way : {0, 1, 2}) {
    for (const bool thread : {false, true}) {
      for (const std::size_t bucket : {std::size_t{0}, std::size_t{3000}, std::size_t{1} << 30U}) {
        for (const int seed : {0, 1}) {
          run_local(4, options_of(way, thread), [&](Communicator& world) {
            ReducerOptions options;
            options.bucket_bytes = bucket;
            options.first_bucket_bytes = bucket / 3;
            auto result = averages(world, options, seed);
            const std::scoped_lock lock(mutex);
            results.insert(std::move(result));
          });
        }
      }
    }
  }
  CHECK(results.size() == 1);
}

TEST_CASE("with a codec, the bits do not depend on bucket size, order of readiness or backend", "[slow]") {
  for (const std::string& codec : some_codec_specs()) {
    std::mutex mutex;
    // Two nodes compress their sums, and so have other bits than four ranks.
    std::array<std::set<std::vector<float>>, 2> results;
    for (const int way : {0, 1, 2, 3}) {
      for (const std::size_t bucket : {std::size_t{0}, std::size_t{3000}, std::size_t{1} << 30U}) {
        for (const int seed : {0, 1}) {
          // Short tests try each pair of backend and bucket size with one of the two orders.
          if (!is_long_test() && seed != (way + (bucket == 3000 ? 1 : 0)) % 2) continue;
          run_local(4, options_of(way, seed == 1), [&](Communicator& world) {
            ReducerOptions options;
            options.bucket_bytes = bucket;
            options.first_bucket_bytes = bucket / 3;
            options.codec = codec;
            options.seed = 9;
            auto result = averages(world, options, seed);
            const std::scoped_lock lock(mutex);
            results[way >= 2 ? 1 : 0].insert(std::move(result));
          });
        }
      }
    }
    INFO(codec);
    for (const auto& of_placement : results) CHECK(of_placement.size() == 1);
  }
}

TEST_CASE("averages and sums are right, and gradients can be accumulated over several passes") {
  run_local(3, options_of(1, false), [](Communicator& world) {
    for (const Op op : {Op::sum, Op::average}) {
      ReducerOptions options;
      options.op = op;
      options.bucket_bytes = options.first_bucket_bytes = 10;
      Reducer reducer(world, {{"a", 50}, {"b", 3}}, options);
      base::require(reducer.bucket_count() == 2, "{} buckets", reducer.bucket_count());
      for (int pass = 0; pass < 2; ++pass) {
        for (const std::size_t i : {0U, 1U}) {
          for (float& x : reducer.gradient(i)) x += static_cast<float>(world.rank() + 1);
        }
      }
      reducer.ready(0);
      reducer.ready(1);
      reducer.finish();
      for (const std::size_t i : {0U, 1U}) {
        for (const float x : reducer.gradient(i))
          base::require(x == (op == Op::sum ? 12.0F : 4.0F), "{} is {}", name_of(op), x);
      }
      base::require(reducer.bucket_times().size() == 2 && reducer.bucket_times()[0].bytes > 0, "no times");
    }
  });
}

TEST_CASE("a view stays the gradient of its parameter, in whatever order gradients become ready") {
  // restore() and the end of a warm-up replace the buckets in the middle of the run.
  for (const char* codec : {"", "bf16", "onebit:warmup=2"}) {
    run_local(2, {}, [&](Communicator& world) {
      Reducer reducer(world, {{"a", 10}, {"b", 20}, {"c", 30}},
                      {.bucket_bytes = 40, .first_bucket_bytes = 40, .codec = codec});
      const std::vector views{reducer.gradient(0), reducer.gradient(1), reducer.gradient(2)};
      std::vector<std::size_t> order{0, 1, 2};
      do {
        for (const std::size_t position : order) {
          const std::size_t i = world.rank() == 0 ? position : 2 - position;
          std::ranges::fill(views[i], static_cast<float>(10 * i) + static_cast<float>(world.rank()));
          reducer.ready(i);
        }
        reducer.finish();
        reducer.restore(reducer.save());
        for (std::size_t i = 0; i < views.size(); ++i) {
          base::require(reducer.gradient(i).data() == views[i].data(), "the view of parameter {} has moved",
                        i);
          for (const float x : views[i])  // onebit sends the mean of a block, which is rounded
            base::require(std::abs(x - (static_cast<float>(10 * i) + 0.5F)) < 1e-4F,
                          "'{}': parameter {} is {}", codec, i, x);
        }
      } while (std::ranges::next_permutation(order).found);
    });
  }
}

TEST_CASE("missing gradients count as zero, are skipped or are an error, as configured") {
  run_local(2, {}, [](Communicator& world) {
    const std::vector<Reducer::Parameter> parameters{{"a", 10}, {"b", 20}, {"c", 30}};
    const auto run = [&](MissingGradient missing, bool b_on_rank_1) {
      ReducerOptions options;
      options.missing_gradients = missing;
      options.bucket_bytes = options.first_bucket_bytes = 1;
      Reducer reducer(world, parameters, options);
      std::string problem;
      for (int step = 0; step < 2; ++step) {
        for (const std::size_t i : {2U, 1U, 0U}) {
          if (i == 1 && !(world.rank() == 1 && b_on_rank_1)) continue;
          for (float& x : reducer.gradient(i)) x = 2.0F;
          reducer.ready(i);
        }
        try {
          reducer.finish();
        } catch (const InvalidArgument& error) {
          problem = error.what();
        }
        const float b = reducer.gradient(1)[0];
        base::require(b == (b_on_rank_1 ? 1.0F : 0.0F) && reducer.gradient(0)[9] == 2.0F, "b is {}", b);
        base::require(reducer.has_gradient(0), "has_gradient() is false for parameter a");
        if (missing == MissingGradient::skip)
          base::require(reducer.has_gradient(1) == b_on_rank_1, "has_gradient() is wrong for parameter b");
      }
      return problem;
    };
    base::require(run(MissingGradient::zero, false).empty() && run(MissingGradient::skip, true).empty(),
                  "no error expected");
    base::require(run(MissingGradient::skip, false).empty(), "no error expected");
    const std::string problem = run(MissingGradient::error, true);
    base::require(problem.find("'b' on rank 0") != std::string::npos, "the error is '{}'", problem);
  });
}

TEST_CASE("what only an earlier pass has added to a gradient counts in every step, and old results do not") {
  run_local(2, {}, [](Communicator& world) {
    enum class Clearing : std::uint8_t { call, views, buffer };
    for (const Clearing clearing : {Clearing::call, Clearing::views, Clearing::buffer}) {
      for (const MissingGradient missing : {MissingGradient::zero, MissingGradient::skip}) {
        Reducer reducer(world, {{"branch", 4}, {"trunk", 4}, {"unused", 4}}, {.missing_gradients = missing});
        for (int step = 0; step < 4; ++step) {
          if (clearing == Clearing::call) reducer.clear();
          if (clearing == Clearing::buffer) std::ranges::fill(reducer.buffer(), 0.0F);
          for (const std::size_t i : {0U, 1U, 2U})
            if (clearing == Clearing::views) std::ranges::fill(reducer.gradient(i), 0.0F);
          for (const std::size_t i : {0U, 1U, 1U})  // only the first of two passes uses the branch
            for (float& g : reducer.gradient(i)) g += 2;
          reducer.ready(1);
          reducer.finish();
          const std::vector<float> found{reducer.gradient(0)[3], reducer.gradient(1)[3],
                                         reducer.gradient(2)[3]};
          base::require(found == std::vector<float>{2, 4, 0}, "step {}: {}", step, fmt::join(found, " "));
          if (missing == MissingGradient::skip)
            base::require(reducer.has_gradient(0) && !reducer.has_gradient(2), "wrong has_gradient()");
        }
      }
    }
    // A program that overwrites views need not clear those that it does not use, even if it has scaled them.
    Reducer reducer(world, {{"sometimes", 4}, {"always", 4}});
    for (int step = 0; step < 4; ++step) {
      for (const std::size_t i : {0U, 1U}) {
        if (i == 0 && step % 2 != 0) continue;
        std::ranges::copy(std::array{3.0F, 1.0F, -2.0F, 3.0F}, reducer.gradient(i).begin());
        reducer.ready(i);
      }
      reducer.finish();
      base::require(reducer.gradient(0)[0] == (step % 2 == 0 ? 3.0F : 0.0F), "step {}: an old result", step);
      for (float& g : reducer.buffer()) g *= 0.5F;
    }
  });
}

TEST_CASE("a written gradient is averaged or refused, and an untouched one counts as zero") {
  const unready_gradients::Program program{.options = {.codec = GENERATE("", "bf16")},
                                           .keeps_view = GENERATE(false, true),
                                           .is_sparse = GENERATE(false, true)};
  CAPTURE(program.options.codec, program.keeps_view, program.is_sparse);
  run_local(2, {}, [&](Communicator& world) { unready_gradients::check_all_steps(world, program); });
}

TEST_CASE("a smaller constant gradient without ready() does not pass for a clipped result") {
  const std::size_t count = GENERATE(1U, 100U);
  run_local(1, {}, [&](Communicator& world) {
    Reducer reducer(world, {{.name = "first", .count = count}, {.name = "last", .count = 3}});
    std::ranges::fill(reducer.gradient(0), 1.0F);
    reducer.ready(1);
    reducer.ready(0);
    reducer.finish();
    std::ranges::fill(reducer.gradient(0), 0.5F);
    reducer.ready(1);
    CHECK_FALSE(unready_gradients::finishes_at_once(reducer));
    reducer.ready(0);
    reducer.finish();
  });
}

TEST_CASE("a gradient without ready() is refused even if it looks like the last result") {
  run_local(1, {}, [](Communicator& world) {
    const auto write = [](Reducer& reducer, float value) { std::ranges::fill(reducer.gradient(0), value); };
    Reducer repeats(world, {{"first", 4}, {"last", 4}});
    write(repeats, 2);
    repeats.finish();
    write(repeats, 2);
    CHECK_THROWS_WITH(repeats.finish(), ContainsSubstring("'first' is not ready"));

    // Clipping would have come before the backward pass.
    Reducer shrinks(world, {{"first", 4}, {"last", 4}});
    write(shrinks, 2);
    shrinks.ready(0);
    shrinks.finish();
    shrinks.ready(1);
    write(shrinks, 1);
    CHECK_THROWS_WITH(shrinks.finish(), ContainsSubstring("'first' is not ready"));

    // The view has only the last of this rank's shards.
    Reducer with_shards(world, {{"first", 4}}, {.shards = 2});
    write(with_shards, 2);
    CHECK_THROWS_WITH(with_shards.finish(), ContainsSubstring("for each of this rank's shards"));
  });
}

TEST_CASE("a gradient that only an earlier pass has added to is not missing") {
  run_local(1, {}, [](Communicator& world) {
    Reducer reducer(world, {{"branch", 4}, {"trunk", 4}, {"unused", 4}},
                    {.missing_gradients = MissingGradient::error});
    for (int step = 0; step < 2; ++step) {
      reducer.clear();
      for (float& g : reducer.gradient(0)) g += 2;
      reducer.ready(1);
      CHECK_THROWS_WITH(reducer.finish(), ContainsSubstring("missing gradient for 'unused' on rank 0;"));
    }
    reducer.ready(0);
    CHECK_THROWS_WITH(reducer.clear(), ContainsSubstring("in the middle of a step"));
  });
}

TEST_CASE("a gradient that is too large for its codec is an error that names both, on every rank") {
  const auto message = [](Rank ranks, Op op, const std::string& codec, const std::vector<float>& values) {
    std::mutex mutex;
    std::set<std::string> texts;
    run_local(ranks, {}, [&](Communicator& world) {
      Reducer reducer(world, {{"fine", 300}, {"large", 500}}, {.op = op, .codec = codec});
      std::string text;
      for (int step = 0; step < 2; ++step) {
        std::ranges::fill(reducer.buffer(), 1.0F);
        // Each rank owns some of these elements.
        for (std::size_t i = 0; step == 0 && i < 500; i += 50)
          reducer.gradient(1)[i] = values[static_cast<std::size_t>(world.rank())];
        reducer.ready(1);
        reducer.ready(0);
        try {
          reducer.finish();
        } catch (const DivergenceError& error) {
          text += error.what();
        }
        base::require(
            step == 0 || reducer.gradient(1)[0] == (op == Op::sum ? static_cast<float>(ranks) : 1.0F),
            "the step after the error is wrong");
      }
      const std::scoped_lock lock(mutex);
      texts.insert(text);
    });
    return texts.size() == 1 ? *texts.begin() : "the ranks have different errors";
  };
  constexpr float infinity = std::numeric_limits<float>::infinity();
  const auto too_large = [](int value) {
    return ContainsSubstring(fmt::format(
        "step 1: the gradient of 'large' is too large for codec 'fp16': its largest finite value is "
        "{}, the limit is 65504; use codec 'bf16'",
        value));
  };
  CHECK_THAT(message(1, Op::sum, "fp16", {70000}), too_large(70000));
  CHECK_THAT(message(3, Op::average, "fp16", {1, -2e5F, 70000}), too_large(200000));
  CHECK_THAT(message(3, Op::sum, "fp16", {40000, 40000, 1}), too_large(80001));
  CHECK_THAT(message(2, Op::sum, "bf16", {3.4e38F, 1}),
             ContainsSubstring("codec 'bf16'") && ContainsSubstring("use no codec"));
  // These values fit, or were infinite before they were encoded.
  CHECK(message(2, Op::average, "fp16", {65504, 65504}).empty());
  CHECK(message(2, Op::average, "bf16", {1e38F, 70000}).empty());
  CHECK(message(3, Op::average, "fp16", {1, infinity, 70000}).empty());
  CHECK(message(2, Op::sum, "fp16", {std::numeric_limits<float>::quiet_NaN(), 1}).empty());
}

TEST_CASE("pack() and unpack() give the same bits as copies by hand") {
  run_local(3, options_of(1, false), [](Communicator& world) {
    const auto parameters = parameters_of(7);
    ReducerOptions options;
    options.bucket_bytes = options.first_bucket_bytes = 2000;
    for (const float scale : {1.0F, 0.3F}) {
      Reducer by_hand(world, parameters, options);
      Reducer packs(world, parameters, options);
      for (int step = 0; step < 3; ++step) {
        std::vector<std::vector<float>> tensors;
        std::vector<Reducer::Source> sources;
        std::vector<Reducer::Target> targets;
        for (std::size_t i = 0; i < parameters.size(); ++i) {
          fill(by_hand, i, world.rank(), step);
          const auto view = by_hand.gradient(i);
          tensors.emplace_back(view.begin(), view.end());
          for (float& x : view) x *= scale;
          by_hand.ready(i);
          sources.push_back({i, tensors.back().data()});
          targets.push_back({i, tensors.back().data()});
        }
        packs.pack(std::span(sources).subspan(3), scale);
        packs.pack(std::span(sources).first(3), scale);
        by_hand.finish();
        packs.finish();
        packs.unpack(targets, scale);
        for (std::size_t i = 0; i < parameters.size(); ++i) {
          const auto view = by_hand.gradient(i);
          for (float& x : view) x *= scale;
          if (!std::ranges::equal(tensors[i], view)) throw Error("the bits differ");
        }
      }
    }
  });
}

TEST_CASE("pack() is refused for gradients that are being reduced, and unpack() before finish()") {
  run_local(1, {}, [](Communicator& world) {
    Reducer reducer(world, {{"a", 2}, {"b", 2}});
    std::vector<float> tensor{5, 6};
    const Reducer::Source source{0, tensor.data()};
    const Reducer::Target target{0, tensor.data()};
    reducer.pack({&source, 1});
    tensor = {7, 8};
    CHECK_THROWS_WITH(reducer.pack({&source, 1}), ContainsSubstring("'a' is ready for the second time"));
    CHECK_THROWS_WITH(reducer.unpack({&target, 1}), ContainsSubstring("in the middle of a step"));
    reducer.finish();
    reducer.unpack({&target, 1});
    CHECK(tensor == std::vector<float>{5, 6});
  });
}

TEST_CASE("invalid parameters, options and calls are refused") {
  std::atomic<int> refused = 0;
  run_local(2, {}, [&](Communicator& world) {
    const auto expect = [&]<class E>(const auto& call, E*) {
      try {
        call();
      } catch (const E&) {
        ++refused;
      }
    };
    InvalidArgument* invalid = nullptr;
    MismatchError* mismatch = nullptr;
    expect([&] { Reducer reducer(world, {}); }, invalid);
    expect([&] { Reducer reducer(world, {{"a", 1}}, {.op = Op::max}); }, invalid);
    expect([&] { Reducer reducer(world, {{world.rank() == 0 ? "a" : "b", 1}}); }, mismatch);
    expect([&] { Reducer reducer(world, {{"a", world.rank() == 0 ? 1U : 2U}}); }, mismatch);
    Reducer reducer(world, {{"a", 1}, {"b", 1}});
    expect([&] { static_cast<void>(reducer.gradient(2)); }, invalid);
    reducer.ready(0);
    expect([&] { reducer.ready(0); }, invalid);
    reducer.finish();
  });
  CHECK(refused == 12);
}
