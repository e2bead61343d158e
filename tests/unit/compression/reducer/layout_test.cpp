#include "reducer/layout.hpp"

#include <cstdint>
#include <vector>

#include "support/catch.hpp"

using namespace tutti::reducer;

namespace {

const std::vector<BucketKind> none(8, BucketKind::encoded);

}  // namespace

TEST_CASE("parameters are stored in the order of registration, and buckets are contiguous") {
  const std::vector<std::size_t> counts{10, 20, 30, 40};
  const Layout layout = lay_out(counts, none, 4 * 30, 4 * 55);
  CHECK(layout.size == 100);
  CHECK(layout.offsets == std::vector<std::size_t>{0, 10, 30, 60});
  REQUIRE(layout.buckets.size() == 2);
  CHECK(layout.buckets[0].first == 60);
  CHECK(layout.buckets[0].count == 40);
  CHECK(layout.buckets[1].first == 0);
  CHECK(layout.buckets[1].count == 60);
  CHECK(layout.buckets[1].parameters == 3);
  CHECK(layout.bucket_of == std::vector<std::size_t>{1, 1, 1, 0});
}

TEST_CASE("layouts are right for very small and large buckets, and for empty parameters") {
  const std::vector<std::size_t> counts{5, 0, 7};
  const Layout each = lay_out(counts, none, 0, 0);
  CHECK(each.buckets.size() == 3);
  CHECK(each.offsets == std::vector<std::size_t>{0, 5, 5});
  const Layout one = lay_out(counts, none, 1 << 20, 1 << 20);
  CHECK(one.buckets.size() == 1);
  CHECK(one.buckets[0].count == 12);
  std::size_t covered = 0;
  for (const Bucket& bucket : each.buckets) covered += bucket.count;
  CHECK(covered == 12);
}

TEST_CASE("uncompressed parameters are in separate buckets") {
  const std::vector<std::size_t> counts{5, 6, 7, 8};
  const std::vector<BucketKind> kinds{BucketKind::encoded, BucketKind::exact, BucketKind::exact,
                                      BucketKind::encoded};
  const Layout layout = lay_out(counts, kinds, 1 << 20, 1 << 20);
  REQUIRE(layout.buckets.size() == 3);
  CHECK(layout.buckets[0].kind == BucketKind::encoded);
  CHECK(layout.buckets[1].kind == BucketKind::exact);
  CHECK(layout.buckets[1].count == 13);
  CHECK(layout.buckets[2].kind == BucketKind::encoded);
}

TEST_CASE("each sparse parameter has its own bucket and no space in the buffer") {
  const std::vector<std::size_t> counts{5, 0, 0, 8};
  const std::vector<BucketKind> kinds{BucketKind::exact, BucketKind::sparse, BucketKind::sparse,
                                      BucketKind::exact};
  const Layout layout = lay_out(counts, kinds, 1 << 20, 1 << 20);
  CHECK(layout.bucket_of == std::vector<std::size_t>{3, 2, 1, 0});
  CHECK(layout.size == 13);
  CHECK(layout.offsets[0] == 0);
  CHECK(layout.offsets[3] == 5);
}
