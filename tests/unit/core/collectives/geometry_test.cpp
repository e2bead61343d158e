#include "collectives/p2p/geometry.hpp"

#include <vector>

#include "base/random.hpp"
#include "support/catch.hpp"

using namespace tutti;
using namespace tutti::collectives;
using schedule::Block;
using schedule::Collective;

TEST_CASE("segments and blocks cover a buffer exactly once, in order") {
  base::Random random(1);
  for (int round = 0; round < 300; ++round) {
    const std::size_t count = random.below(5000);
    const auto blocks = static_cast<std::uint32_t>(1 + random.below(17));
    const Call call{.collective = Collective::allreduce, .count = count, .type = DType::f32};
    const Geometry geometry(call, 4, 1, blocks, 1 + random.below(9000));
    std::size_t next = 0;
    for (std::uint32_t s = 0; s < geometry.segments(); ++s) {
      for (std::uint32_t b = 0; b < blocks; ++b) {
        const Range range = geometry.in_input(s, {b, b + 1});
        if (range.count > 0) CHECK(range.offset == next);
        next += range.count;
        CHECK(range.count <= geometry.max_elements({b, b + 1}));
      }
      const Range all = geometry.in_segment(s, {0, blocks});
      CHECK(all.offset == 0);
      CHECK(all.count <= geometry.segment_elements());
    }
    CHECK(next == count);
  }
}

TEST_CASE("blocks of ranks keep their size and offset in every segment, also if they are uneven") {
  base::Random random(2);
  for (int round = 0; round < 300; ++round) {
    const auto ranks = static_cast<Rank>(1 + random.below(8));
    std::vector<std::size_t> counts;
    std::vector<std::size_t> starts{0};
    for (Rank r = 0; r < ranks; ++r) {
      counts.push_back(random.below(1000));
      starts.push_back(starts.back() + counts.back());
    }
    const auto own = static_cast<Rank>(random.below(static_cast<std::uint64_t>(ranks)));
    const Call call{
        .collective = Collective::allgather, .count = starts.back(), .type = DType::u8, .counts = counts};
    const Geometry geometry(call, ranks, own, static_cast<std::uint32_t>(ranks), 1 + random.below(700));
    std::vector<std::size_t> seen(counts.size(), 0);
    for (std::uint32_t s = 0; s < geometry.segments(); ++s) {
      for (std::uint32_t b = 0; b < counts.size(); ++b) {
        const Range range = geometry.in_output(s, {b, b + 1});
        if (range.count > 0) CHECK(range.offset == starts[b] + seen[b]);
        seen[b] += range.count;
      }
    }
    CHECK(seen == counts);
  }
}

TEST_CASE(
    "block d of an alltoall is for the rank d after this one, and is received from the rank d before it") {
  const Call call{.collective = Collective::alltoall, .count = 10, .type = DType::u8};
  const Geometry geometry(call, 5, 3, 5, 4);
  CHECK(geometry.segments() == 3);
  CHECK_FALSE(geometry.blocks_are_contiguous());
  CHECK(geometry.in_input(0, {1, 2}).offset == 40);
  CHECK(geometry.in_input(1, {4, 5}).offset == 24);
  CHECK(geometry.in_output(0, {1, 2}).offset == 20);
  CHECK(geometry.in_output(2, {4, 5}).offset == 48);
  CHECK(geometry.in_output(2, {4, 5}).count == 2);
}

TEST_CASE("max_elements() is large enough for every segment, including a shorter last one") {
  for (const std::size_t count : {1UL, 5UL, 16UL, 17UL, 1023UL, 16384UL, 16390UL, 40000UL}) {
    for (const std::uint32_t blocks : {1U, 3U, 7U, 16U}) {
      const Call call{.collective = Collective::allreduce, .count = count, .type = DType::f32};
      const Geometry geometry(call, 16, 0, blocks, 65536);
      for (std::uint32_t first = 0; first < blocks; ++first) {
        for (std::uint32_t last = first + 1; last <= blocks; ++last) {
          for (std::uint32_t s = 0; s < geometry.segments(); ++s) {
            CHECK(geometry.in_segment(s, {first, last}).count <= geometry.max_elements({first, last}));
          }
        }
      }
    }
  }
}
