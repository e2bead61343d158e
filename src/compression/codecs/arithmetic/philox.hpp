#pragma once

#include <array>
#include <cstdint>

#include "base/bits.hpp"

namespace tutti::codecs {

/// Returns 128 random bits that depend only on a counter and a key, so that CPUs, GPUs and any number of
/// ranks draw the same.
///
/// This is Philox4x32-10 (Salmon, Moraes, Dror, Shaw: Parallel random numbers: as easy as 1, 2, 3; SC 2011).
TUTTI_HD constexpr std::array<std::uint32_t, 4> philox(std::array<std::uint32_t, 4> counter,
                                                       std::array<std::uint32_t, 2> key) noexcept {
  for (int round = 0; round < 10; ++round) {
    const std::uint64_t a = std::uint64_t{0xD2511F53U} * counter[0];
    const std::uint64_t b = std::uint64_t{0xCD9E8D57U} * counter[2];
    counter = {static_cast<std::uint32_t>(b >> 32U) ^ counter[1] ^ key[0], static_cast<std::uint32_t>(b),
               static_cast<std::uint32_t>(a >> 32U) ^ counter[3] ^ key[1], static_cast<std::uint32_t>(a)};
    key[0] += 0x9E3779B9U;
    key[1] += 0xBB67AE85U;
  }
  return counter;
}

/// Contains everything that a random draw of a codec depends on, apart from the element. Buckets have no
/// influence.
struct RandomKey {
  std::uint64_t seed = 0;
  std::uint64_t step = 0;
  std::uint32_t parameter = 0;
  std::uint32_t rank = 0;  ///< 0 if all ranks must draw the same

  /// Returns the Philox counter for one group of four elements.
  TUTTI_HD constexpr std::array<std::uint32_t, 4> counter(std::uint64_t group) const noexcept {
    return {static_cast<std::uint32_t>(group), static_cast<std::uint32_t>(group >> 32U),
            static_cast<std::uint32_t>(step), parameter};
  }

  /// Returns the Philox key.
  TUTTI_HD constexpr std::array<std::uint32_t, 2> key() const noexcept {
    return {static_cast<std::uint32_t>(seed) ^ static_cast<std::uint32_t>(step >> 32U) * 0x85EBCA6BU,
            static_cast<std::uint32_t>(seed >> 32U) ^ rank * 0x9E3779B1U};
  }

  /// Returns the draws, of 32 bits each, for elements 4·group to 4·group + 3 of the parameter.
  TUTTI_HD constexpr std::array<std::uint32_t, 4> group(std::uint64_t group) const noexcept {
    return philox(counter(group), key());
  }

  /// Returns the draw of one element of the parameter.
  TUTTI_HD constexpr std::uint32_t of(std::uint64_t element) const noexcept {
    return group(element / 4)[element % 4];
  }
};

}  // namespace tutti::codecs
