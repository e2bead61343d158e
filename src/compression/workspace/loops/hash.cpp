#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "workspace/loops/hash.cpp"
#include "workspace/hash.hpp"

#include "simd/loops/targets.hpp"
// Compiles this file once for each instruction set.
#include "hwy/foreach_target.h"
// Highway requires this header after foreach_target.h.
#include <hwy/highway.h>

#include <algorithm>

HWY_BEFORE_NAMESPACE();

namespace tutti::workspace::HWY_NAMESPACE {

/// `Bits` has the leading bits of an fp32 value. The compiler vectorizes the inner loop, in which only the
/// lower half of the position changes.
template <class Bits>
std::uint64_t hash_bits(const std::byte* values, std::uint64_t count, std::uint64_t first) {
  HashSum sum;
  for (std::uint64_t i = 0; i < count;) {
    auto low = static_cast<std::uint32_t>(first + i);
    const auto high = static_cast<std::uint32_t>((first + i) >> 32U);
    for (const std::uint64_t end = std::min(count, i + (std::uint64_t{1} << 32U) - low); i < end; ++i, ++low)
      sum.add(std::uint32_t{base::load<Bits>(values + i * sizeof(Bits))} << (32 - 8 * sizeof(Bits)), low,
              high);
  }
  return sum.value();
}

std::uint64_t hash_here(simd::Source values, std::uint64_t count, std::uint64_t first) {
  const auto* const bytes = static_cast<const std::byte*>(values.data);
  return values.type == DType::bf16 ? hash_bits<std::uint16_t>(bytes, count, first)
                                    : hash_bits<std::uint32_t>(bytes, count, first);
}

}  // namespace tutti::workspace::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#if HWY_ONCE

namespace tutti::workspace {

HWY_EXPORT(hash_here);

std::uint64_t hash_on_host(simd::Source values, std::uint64_t count, std::uint64_t first) {
  return HWY_DYNAMIC_DISPATCH(hash_here)(values, count, first);
}

}  // namespace tutti::workspace
#endif
