#include <algorithm>
#include <cstdint>
#include <vector>

#include "simd/simd.hpp"
#include "support/catch.hpp"

using namespace tutti;

TEST_CASE("copy_nontemporal() copies the given bytes for any size and alignment, and no others") {
  std::vector<std::uint8_t> from(1000);
  for (std::size_t i = 0; i < from.size(); ++i) from[i] = static_cast<std::uint8_t>(i * 7 + 1);
  for (const auto target : simd::simd_targets()) {
    simd::force_simd_target(target);
    for (std::size_t bytes = 0; bytes < 300; bytes += bytes < 140 ? 1 : 13) {
      for (const std::size_t shift : {0UL, 1UL, 31UL, 63UL, 64UL}) {
        std::vector<std::uint8_t> to(600, 0xee);
        simd::copy_nontemporal(to.data() + shift, from.data() + shift % 5, bytes);
        simd::flush_nontemporal();
        bool good = true;
        for (std::size_t i = 0; i < to.size(); ++i) {
          const bool inside = i >= shift && i < shift + bytes;
          good = good && to[i] == (inside ? from[i - shift + shift % 5] : 0xee);
        }
        CHECK(good);
      }
    }
  }
  simd::force_simd_target("");
}

TEST_CASE("copy() copies the given bytes for long arrays with any alignment, and no others") {
  std::vector<std::uint8_t> from(3000);
  for (std::size_t i = 0; i < from.size(); ++i) from[i] = static_cast<std::uint8_t>(i * 7 + i / 256 + 1);
  for (const auto target : simd::simd_targets()) {
    simd::force_simd_target(target);
    for (const std::size_t bytes : {1024UL, 1025UL, 1280UL, 1343UL, 2900UL}) {
      for (std::size_t shift = 0; shift < 64; ++shift) {
        std::vector<std::uint8_t> to(3100, 0xee);
        std::vector<std::uint8_t> expected = to;
        std::copy_n(from.data() + shift % 5, bytes, expected.data() + shift);
        simd::copy(to.data() + shift, from.data() + shift % 5, bytes);
        CHECK(to == expected);
      }
    }
  }
  simd::force_simd_target("");
}

// Only the undefined-behavior sanitizer sees a null pointer that is passed to memcpy().
TEST_CASE("a copy of no bytes accepts the null pointer of an empty buffer") {
  for (const auto copy : {simd::copy, simd::copy_nontemporal}) {
    std::uint8_t byte = 7;
    copy(&byte, nullptr, 0);
    copy(nullptr, &byte, 0);
    CHECK(byte == 7);
  }
}
