// Tests the averages of 64-bit integers with values that need 128-bit sums. Other tests compare them with the
// reference.
#include <array>
#include <cstdint>
#include <limits>
#include <vector>

#include "simd/simd.hpp"
#include "support/catch.hpp"

using namespace tutti;

TEST_CASE("an average of 64-bit integers is right although their sum needs more bits") {
  constexpr std::int64_t lowest = std::numeric_limits<std::int64_t>::min();
  constexpr std::int64_t highest = std::numeric_limits<std::int64_t>::max();
  const std::vector<std::vector<std::int64_t>> ranks{
      {highest, lowest, lowest, -7, 1'700'000'000'000'000'003},
      {highest, lowest, highest, highest, 1'700'000'000'000'000'001},
      {highest, lowest, 0, lowest, 1'700'000'000'000'000'001}};
  const std::vector<std::int64_t> expected{highest, lowest, 0, -2, 1'700'000'000'000'000'001};
  std::vector<const void*> sources;
  for (const auto& rank : ranks) sources.push_back(rank.data());
  std::vector<std::int64_t> found(5);
  simd::reduce_many(Op::average, DType::i64, {found.data(), DType::i64}, sources, DType::i64, 5, 3);
  CHECK(found == expected);

  // Partial sums have 128 bits, so adding them step by step gives the same.
  alignas(16) std::array<std::byte, 5 * 16> sum;
  simd::reduce(Op::average, DType::i64, {sum.data(), detail::i128}, {sources[0], DType::i64},
               {sources[1], DType::i64}, 5);
  simd::reduce(Op::average, DType::i64, {found.data(), DType::i64}, {sources[2], DType::i64},
               {sum.data(), detail::i128}, 5, 3);
  CHECK(found == expected);

  const std::vector<std::uint64_t> top(9, std::numeric_limits<std::uint64_t>::max());
  std::uint64_t average = 0;
  const std::vector<const void*> nine{&top[0], &top[1], &top[2], &top[3], &top[4],
                                      &top[5], &top[6], &top[7], &top[8]};
  simd::reduce_many(Op::average, DType::u64, {&average, DType::u64}, nine, DType::u64, 1, 9);
  CHECK(average == top[0]);
}
