#include "reducer/buckets.hpp"

#include <algorithm>
#include <memory>
#include <numeric>
#include <vector>

#include "support/catch.hpp"
#include "support/local.hpp"

using namespace tutti;
using namespace tutti::reducer;

namespace {

constexpr std::size_t bucket_elements = 1000;
const std::vector<Reducer::Parameter> one_parameter{{.name = "a", .count = bucket_elements}};

/// Returns values that are different on each rank, and whose sum over two ranks is exact in fp16.
std::vector<float> values_of(Rank rank) {
  std::vector<float> values(bucket_elements);
  std::iota(values.begin(), values.end(), static_cast<float>(rank));
  return values;
}

}  // namespace

TEST_CASE("a bucket has the same result with and without start(), step after step") {
  run_local(2, {}, [](Communicator& world) {
    const ReducerOptions options{.op = Op::sum};
    const auto buffer = make_gradient_buffer(world, 1, {});
    const BucketSettings settings{world, options, *buffer};
    std::vector<float> expected(bucket_elements);
    for (std::size_t i = 0; i < bucket_elements; ++i) expected[i] = static_cast<float>(2 * i + 1);
    std::vector<float> values(bucket_elements);
    const std::unique_ptr<Codec> codec = codecs::make_codec("fp16");
    CodecStates states(world, one_parameter, Op::sum);
    states.assign(0, *codec, "fp16");
    const std::uint64_t step = 0;
    const compressed_allreduce::ParameterSlice whole{.count = bucket_elements, .size = bucket_elements};
    DenseBucket dense(settings, values);
    CompressedBucket compressed(settings, values, {compressed_allreduce::chunk_of({whole}, *codec, 2)},
                                *codec, states, step);
    for (GradientBucket* const bucket :
         {static_cast<GradientBucket*>(&dense), static_cast<GradientBucket*>(&compressed)}) {
      for (const bool starts : {true, false, true}) {
        std::ranges::copy(values_of(world.rank()), values.begin());
        if (starts) bucket->start();
        bucket->finish();
        CHECK(values == expected);
      }
    }
    CHECK(dense.chunks().empty());
    CHECK(compressed.chunks().size() == 1);
  });
}

TEST_CASE("a sparse bucket adds up the rows of all ranks") {
  run_local(2, {}, [](Communicator& world) {
    const ReducerOptions options{.op = Op::sum};
    SparseGradient gradient("a", 10, 1);
    const auto buffer = make_gradient_buffer(world, 1, {});
    SparseBucket bucket({world, options, *buffer}, gradient);
    for (const bool starts : {true, false}) {
      gradient.add(std::vector<std::uint32_t>{static_cast<std::uint32_t>(world.rank()), 7},
                   std::vector<float>{1, 2});
      if (starts) bucket.start();
      bucket.finish();
      CHECK(std::ranges::equal(gradient.result().rows, std::vector<std::uint32_t>{0, 1, 7}));
      CHECK(std::ranges::equal(gradient.result().values, std::vector<float>{1, 1, 4}));
    }
  });
}

TEST_CASE("buckets start in order, and the last one only at the end") {
  /// Records calls of start() and finish().
  struct Recorder final : GradientBucket {
    Recorder(std::string& all, char letter) : calls(all), name(letter) {}

    void start() override { calls += name; }

    void finish() override { calls += static_cast<char>(std::toupper(name)); }

    void average_over(Rank /*active*/) override {}

    std::string& calls;
    char name;
  };

  std::string calls;
  std::vector<std::unique_ptr<GradientBucket>> buckets;
  for (const char name : {'a', 'b', 'c'}) buckets.push_back(std::make_unique<Recorder>(calls, name));
  BucketQueue queue(nullptr, "");
  queue.assign(std::move(buckets),
               {{.count = 1, .parameters = 1}, {.count = 2, .parameters = 2}, {.count = 3, .parameters = 1}});
  for (int step = 0; step < 2; ++step) {
    calls.clear();
    queue.ready(1);
    queue.ready(2);
    queue.ready(1);
    CHECK(calls.empty());
    queue.ready(0);
    CHECK(calls == "ab");
    queue.finish(0);
    CHECK(calls == "abABC");
    CHECK(queue.times()[1].bytes == 2 * sizeof(float));
  }
}
