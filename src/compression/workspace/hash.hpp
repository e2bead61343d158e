#pragma once

#include <cstdint>

#include "base/bits.hpp"
#include "simd/simd.hpp"

namespace tutti::workspace {

/// A bijection in which each input bit changes about half of the output bits: the finalizer of MurmurHash3.
TUTTI_HD constexpr std::uint32_t mix32(std::uint32_t x) {
  x = (x ^ (x >> 16U)) * 0x85EBCA6BU;
  x = (x ^ (x >> 13U)) * 0xC2B2AE35U;
  return x ^ (x >> 16U);
}

/// The arithmetic of Workspace::hash(), which the host's loop and the kernel share: a sum modulo 2^64 of one
/// term for each value. At a given position, different values have different terms, so a single wrong value
/// always changes the sum. Terms are made of 32-bit products, since AVX2, NEON and GPUs have no wider ones.
class HashSum {
 public:
  /// `bits` are those of an fp32 value, whose position is high_position · 2^32 + low_position.
  TUTTI_HD void add(std::uint32_t bits, std::uint32_t low_position, std::uint32_t high_position) {
    const std::uint32_t mixed = mix32(bits + low_position * 0x9E3779B9U + mix32(~high_position));
    low_ += mixed;
    high_ += mix32(mixed + low_position);
  }

  TUTTI_HD std::uint64_t value() const { return low_ + (std::uint64_t{high_} << 32U); }

 private:
  std::uint64_t low_ = 0;
  std::uint32_t high_ = 0;
};

/// Workspace::hash() of the host.
std::uint64_t hash_on_host(simd::Source values, std::uint64_t count, std::uint64_t first);

}  // namespace tutti::workspace
