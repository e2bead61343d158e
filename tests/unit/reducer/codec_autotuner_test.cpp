#include "reducer/codec_autotuner.hpp"

#include <atomic>
#include <cmath>
#include <mutex>
#include <string>
#include <vector>

#include "base/error.hpp"
#include "reducer/cost.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "tutti/reducer.hpp"

using namespace tutti;
using reducer::CodecCandidate;
using reducer::CollectiveCost;

namespace {

std::vector<compressed_allreduce::ParameterSlice> matrix(std::size_t rows, std::size_t columns) {
  return {{.count = rows * columns, .size = rows * columns, .rows = rows}};
}

const CodecCandidate& named(const std::vector<CodecCandidate>& candidates, std::string_view name) {
  for (const CodecCandidate& candidate : candidates) {
    if (candidate.spec == name) return candidate;
  }
  throw InvalidArgument("no such candidate");
}

}  // namespace

TEST_CASE("error classes of codec=auto are parsed, and unknown ones are refused") {
  CHECK(reducer::autotuning_error_class("auto") == ErrorClass::cast);
  CHECK(reducer::autotuning_error_class("auto:error=exact") == ErrorClass::exact);
  CHECK(reducer::autotuning_error_class("auto:error=bounded") == ErrorClass::bounded);
  CHECK(reducer::autotuning_error_class("auto:error=feedback") == ErrorClass::feedback);
  CHECK_FALSE(reducer::autotuning_error_class("").has_value());
  CHECK_FALSE(reducer::autotuning_error_class("int8:block=64").has_value());
  CHECK_THROWS_AS(reducer::autotuning_error_class("auto:error=some"), InvalidArgument);
  CHECK_THROWS_AS(reducer::autotuning_error_class("auto:speed=1"), InvalidArgument);
  CHECK_THROWS_AS(reducer::autotuning_error_class("automatic"), InvalidArgument);
}

TEST_CASE("each error class contains the candidates of the stricter classes, and dense") {
  std::size_t before = 0;
  for (const auto error : {ErrorClass::exact, ErrorClass::cast, ErrorClass::bounded, ErrorClass::feedback}) {
    const auto candidates = reducer::candidates_of(error);
    CHECK(candidates.size() > before);
    CHECK(candidates[0].codec == nullptr);
    for (const CodecCandidate& candidate : candidates) {
      if (candidate.codec) CHECK(candidate.codec->error_class() <= error);
    }
    before = candidates.size();
  }
}

TEST_CASE("predictions depend on bytes if the network is slow, and on encoding time if it is fast") {
  auto candidates = reducer::candidates_of(ErrorClass::feedback);
  for (CodecCandidate& candidate : candidates) {
    if (!candidate.codec) continue;
    candidate.encode = 1e-9;
    candidate.decode = 1e-9;
    candidate.bytes = candidate.spec == "topk"
                          ? 0.06
                          : static_cast<double>(candidate.codec->max_bytes(1 << 20)) / (1 << 20);
  }
  // On 4 ranks, a ring sends 1.5 times the buffer.
  const CollectiveCost slow{.dense_latency = 1e-3,
                            .dense_per_byte = 1.5 / 1e7,
                            .message_latency = 1e-3,
                            .message_per_byte = 1 / 1e7};
  const CollectiveCost fast{
      .dense_latency = 1e-6, .dense_per_byte = 1e-11, .message_latency = 1e-6, .message_per_byte = 1e-11};
  const auto runs = matrix(1024, 1024);
  const auto time = [&](const CollectiveCost& wire, std::string_view name) {
    return reducer::predict(wire, named(candidates, name), 4, runs);
  };
  const double dense = time(slow, "dense");
  CHECK(dense == Approx(1e-3 + 1.5 * 4 * 1048576 / 1e7));
  CHECK(time(slow, "bf16") == Approx(dense / 2).epsilon(0.05));
  CHECK(time(slow, "int8") == Approx(dense / 4).epsilon(0.1));
  CHECK(time(slow, "topk") < dense / 12);
  CHECK(time(slow, "powersgd") < dense / 50);
  for (const CodecCandidate& candidate : candidates) {
    if (candidate.codec) CHECK(reducer::predict(fast, candidate, 4, runs) > 5 * time(fast, "dense"));
  }
  // PowerSGD does not compress a vector.
  CHECK(reducer::predict(slow, named(candidates, "powersgd"), 4, matrix(1, 100'000)) > 0.06);
}

TEST_CASE("measured rates are positive and equal on all ranks") {
  std::mutex mutex;
  std::vector<std::vector<double>> all;
  run_local(2, {}, [&](Communicator& world) {
    auto candidates = reducer::candidates_of(ErrorClass::feedback);
    const CollectiveCost wire = reducer::measure(world, candidates, Order::levels);
    std::vector<double> figures{wire.dense_latency, wire.dense_per_byte, wire.message_latency};
    for (const CodecCandidate& candidate : candidates) {
      if (!candidate.codec) continue;
      figures.insert(figures.end(), {candidate.encode, candidate.decode, candidate.bytes});
    }
    figures.push_back(wire.message_per_byte);
    const std::scoped_lock lock(mutex);
    all.push_back(std::move(figures));
  });
  REQUIRE(all.size() == 2);
  CHECK(all[0] == all[1]);
  for (std::size_t i = 0; i + 1 < all[0].size(); ++i) CHECK(all[0][i] > 0);
}

TEST_CASE(
    "with codec=auto, a Reducer gives right sums, chooses the same codecs on all ranks, and logs them") {
  for (const std::string error : {"exact", "cast", "bounded", "feedback"}) {
    std::mutex mutex;
    std::string journal;
    std::vector<std::vector<float>> results;
    LocalOptions local;
    local.nodes = {0, 1, 2};
    run_local(3, local, [&](Communicator& world) {
      ReducerOptions options{
          .bucket_bytes = 30'000, .first_bucket_bytes = 10'000, .codec = "auto:error=" + error};
      options.on_codec_decision = [&](std::string_view line) {
        base::require(world.rank() == 0, "rank {} reported a decision", world.rank());
        journal += std::string(line) + "\n";
      };
      Reducer reducer(world,
                      {{.name = "a", .count = 64 * 200, .rows = 64},
                       {.name = "b", .count = 64},
                       {.name = "c", .count = 9000},
                       {.name = "tail", .count = 3, .compress = false}},
                      options);
      std::vector<double> sum(12'864);
      std::vector<float> last;
      // The number of steps depends on measured times, so the loop ends when rank 0 has logged the choice.
      int steps = 0;
      for (int chosen = 0; chosen == 0 && steps < 5000; ++steps) {
        for (std::size_t i = 4; i-- > 0;) {
          for (float& x : reducer.gradient(i)) x = static_cast<float>(world.rank()) + static_cast<float>(i);
          reducer.ready(i);
        }
        reducer.finish();
        for (const float x : reducer.gradient(3))
          base::require(x == 4.0F, "an uncompressed parameter is {}", x);
        last.assign(reducer.gradient(0).begin(), reducer.gradient(0).end());
        last.insert(last.end(), reducer.gradient(1).begin(), reducer.gradient(1).end());
        for (std::size_t i = 0; i < last.size(); ++i) sum[i] += static_cast<double>(last[i]);
        if (steps % 50 != 49) continue;
        if (world.rank() == 0) chosen = journal.find("codec_choice") != std::string::npos ? 1 : 0;
        world.broadcast(chosen, 0);
      }
      // The residual is small compared with the sum of all steps.
      const double off = std::abs(sum[77] / steps - 1);
      base::require(error == "feedback" ? off < 1 : off < 0.02, "the mean is off by {}", off);
      const std::scoped_lock lock(mutex);
      results.push_back(std::move(last));
    });
    INFO(error << "\n" << journal);
    REQUIRE(results.size() == 3);
    CHECK(results[0] == results[1]);
    CHECK(results[0] == results[2]);
    CHECK_THAT(journal, ContainsSubstring(R"("event":"codec_benchmark","step":1,"reason":"start")") &&
                            ContainsSubstring(R"("event":"codec_choice")") &&
                            ContainsSubstring("predicted_gain_ms"));
    if (error == "exact")
      CHECK_THAT(journal, ContainsSubstring(R"("plan":"dense","bucket_codecs":["dense")"));
  }
}

TEST_CASE("with one rank, codec=auto compresses nothing") {
  run_local(1, {}, [](Communicator& world) {
    ReducerOptions options{.codec = "auto:error=feedback"};
    Reducer reducer(world, {{.name = "a", .count = 100}}, options);
    for (int step = 0; step < 40; ++step) {
      for (float& x : reducer.gradient(0)) x = 1.1F;
      reducer.ready(0);
      reducer.finish();
      for (const float x : reducer.gradient(0)) base::require(x == 1.1F, "{}", x);
    }
  });
}
