#include "base/finite.hpp"

#include <bit>
#include <cstdint>

namespace tutti::base {

bool all_finite(std::span<const float> values) {
  // All exponent bits are 1 in infinity and NaN. The loop has no exit, so the compiler uses vector
  // instructions.
  constexpr std::uint32_t exponent = 0x7F800000;
  std::uint32_t found = 0;
  for (const float value : values)
    found |= static_cast<std::uint32_t>((std::bit_cast<std::uint32_t>(value) & exponent) == exponent);
  return found == 0;
}

}  // namespace tutti::base
