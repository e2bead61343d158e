// Tests the task that adds the numbers of a LinearCodec, round by round.
#include <cmath>
#include <cstdint>
#include <mutex>
#include <vector>

#include "compressed_allreduce/codec_call.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "unit/compression/compressed_allreduce/coded_bucket.hpp"

using namespace tutti;
using namespace tutti::compressed_allreduce;

namespace {

/// Returns the bucket of each rank after its reduction. Element i of rank r was (r + 1) · f(i).
template <class Value>
std::vector<std::vector<float>> reduced_by_sums(Rank ranks, const std::string& codec,
                                                std::vector<std::size_t> counts, std::size_t rows, Op op,
                                                const Value& value) {
  std::vector<std::vector<float>> buckets(static_cast<std::size_t>(ranks));
  run_local(ranks, {}, [&](Communicator& world) {
    Setup setup(codec, counts, ranks);
    for (ParameterSlice& run : setup.chunk.runs) run.rows = run.count > 0 ? rows : 0;
    std::vector<float>& bucket = buckets[static_cast<std::size_t>(world.rank())];
    for (std::size_t i = 0; i < setup.size; ++i)
      bucket.push_back(static_cast<float>(world.rank() + 1) * value(i));
    const CodecCall call(setup.request(bucket, op), world.rank(), ranks);
    const collectives::Call whole{.input = bucket.data(), .output = bucket.data(), .count = setup.size};
    const auto make = [&](collectives::FailureDetector&, std::uint32_t sequence) {
      return make_by_allreduce(call, collectives::state_of(world), {nullptr, sequence}, nullptr);
    };
    Work(collectives::state_of(world).start(whole, make)).wait();
  });
  return buckets;
}

}  // namespace

TEST_CASE("the sampled elements have the sum of all ranks, and all others are zero") {
  for (const Rank ranks : {1, 2, 4}) {
    for (const Op op : {Op::sum, Op::average}) {
      const auto buckets = reduced_by_sums(ranks, "randomk:density=0.25", {40, 0, 100}, 0, op,
                                           [](std::size_t i) { return static_cast<float>(i + 1); });
      const float factor =
          static_cast<float>(ranks * (ranks + 1) / 2) / (op == Op::sum ? 1.0F : static_cast<float>(ranks));
      std::size_t sent = 0;
      for (std::size_t i = 0; i < 140; ++i) {
        if (buckets[0][i] == 0) continue;
        ++sent;
        CHECK(buckets[0][i] == factor * static_cast<float>(i + 1));
      }
      CHECK(sent == 35);
      for (const auto& bucket : buckets) CHECK(bucket == buckets[0]);
    }
  }
}

TEST_CASE("a codec with several rounds restores the sum of matrices of low rank") {
  // Row i and column j of each rank's matrix have a multiple of (i + 1) · (j - 2), so its rank is 1.
  const auto value = [](std::size_t i) {
    return static_cast<float>(i / 20 + 1) * (static_cast<float>(i % 20) - 2);
  };
  const auto buckets = reduced_by_sums(3, "powersgd:rank=1", {600}, 30, Op::sum, value);
  for (const auto& bucket : buckets) CHECK(bucket == buckets[0]);
  for (std::size_t i = 0; i < 600; ++i) CHECK(std::abs(buckets[0][i] - 6 * value(i)) < 0.01F);
}
