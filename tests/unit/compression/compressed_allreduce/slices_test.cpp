// Tests how a bucket is divided among the ranks that own its slices.
#include <vector>

#include "support/catch.hpp"
#include "unit/compression/compressed_allreduce/coded_bucket.hpp"

using namespace tutti;
using namespace tutti::compressed_allreduce;

TEST_CASE("slices cover a bucket once, in order, and end on block borders of the codec") {
  const std::vector<std::size_t> counts{1000, 3, 0, 64, 777, 256};
  const auto whole = bucket_of(counts);
  for (const Rank ranks : {1, 2, 3, 5, 8, 40}) {
    for (const std::size_t block : {1U, 64U, 256U}) {
      const auto slices = slices_of(whole, ranks, block);
      REQUIRE(slices.size() == static_cast<std::size_t>(ranks));
      std::size_t at = 0;
      for (const auto& slice : slices) {
        for (const ParameterSlice& run : slice) {
          CHECK(run.at == at);
          CHECK(run.offset % block == 0);
          const bool ends = run.offset + run.count == run.size;
          CHECK((ends || (run.offset + run.count) % block == 0));
          CHECK(run.size == counts[run.parameter]);
          at += run.count;
        }
      }
      CHECK(at == 2100);
      if (ranks == 2 && block == 1) CHECK(slices[0].back().at + slices[0].back().count == 1050);
    }
  }
}

TEST_CASE(
    "a slice may begin inside of a part of a parameter, and more ranks than blocks leave some without one") {
  // Elements 512 to 1023 of a parameter are in this bucket, from its element 100 on.
  const std::vector<ParameterSlice> whole{
      {.parameter = 3, .offset = 512, .count = 512, .size = 5000, .at = 100, .rows = 5}};
  const auto slices = slices_of(whole, 3, 256);
  REQUIRE(slices[0].size() == 1);
  CHECK(slices[0][0].offset == 512);
  CHECK(slices[0][0].count == 256);
  REQUIRE(slices[1].size() == 1);
  CHECK(slices[1][0].offset == 768);
  CHECK(slices[1][0].at == 356);
  CHECK(slices[1][0].size == 5000);
  CHECK(slices[1][0].rows == 5);
  CHECK(slices[2].empty());
  for (const auto& slice : slices_of({}, 3, 256)) CHECK(slice.empty());
}
