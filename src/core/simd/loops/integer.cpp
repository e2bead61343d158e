#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "simd/loops/integer.cpp"
#include "simd/loops/targets.hpp"
// Compiles this file once for each instruction set.
#include "hwy/foreach_target.h"
// Highway requires these headers after foreach_target.h.
#include "base/bits.hpp"
#include "simd/loops/combine-inl.hpp"

HWY_BEFORE_NAMESPACE();

namespace tutti::simd::HWY_NAMESPACE {

/// Sums and products of unsigned integers. Those of signed integers have the same bits.
template <DType type>
void combine_modular(const ReduceJob& job) {
  using Lanes = OneVector<Stored<type>>;
  if (job.op == Op::product) return Loop<type, type, Lanes, Product>::all(job);
  Loop<type, type, Lanes, Sum>::all(job);
}

/// Sums in 64-bit lanes, from and to arrays of `type` or of its accumulator type.
template <DType type, bool divided>
void combine_widened(const ReduceJob& job) {
  constexpr DType wide = std::is_signed_v<Stored<type>> ? DType::i64 : DType::u64;
  using Lanes = OneVector<Stored<wide>>;
  if (job.mixed) {
    if (job.wide_target) return Loop<type, wide, Lanes, Sum, divided, wide>::two(job);
    return Loop<type, type, Lanes, Sum, divided, wide>::two(job);
  }
  if (job.wide_sources) return Loop<wide, type, Lanes, Sum, divided>::few(job);
  if (job.wide_target) return Loop<type, wide, Lanes, Sum, divided>::few(job);
  Loop<type, type, Lanes, Sum, divided>::few(job);
}

/// All reductions of one integer type. `as_unsigned` is the unsigned type of the same size.
template <DType type, DType as_unsigned>
void combine_ordered(const ReduceJob& job) {
  using Lanes = OneVector<Stored<type>>;
  switch (job.op) {
    case Op::min: return Loop<type, type, Lanes, Extreme<true>>::all(job);
    case Op::max: return Loop<type, type, Lanes, Extreme<false>>::all(job);
    default: break;
  }
  if constexpr (sizeof(Stored<type>) == 8) {
    if (job.divisor != 0) return Loop<type, type, Lanes, Sum, true>::few(job);
  } else if (job.op == Op::average) {
    if (job.divisor != 0) return combine_widened<type, true>(job);
    return combine_widened<type, false>(job);
  }
  combine_modular<as_unsigned>(job);
}

void combine_integer_here(DType type, const ReduceJob& job) {
  switch (type) {
    case DType::i8: return combine_ordered<DType::i8, DType::u8>(job);
    case DType::u8: return combine_ordered<DType::u8, DType::u8>(job);
    case DType::i32: return combine_ordered<DType::i32, DType::u32>(job);
    case DType::u32: return combine_ordered<DType::u32, DType::u32>(job);
    case DType::i64: return combine_ordered<DType::i64, DType::u64>(job);
    case DType::u64: return combine_ordered<DType::u64, DType::u64>(job);
    case DType::f32:
    case DType::f64:
    case DType::f16:
    case DType::bf16: break;
  }
}

}  // namespace tutti::simd::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tutti::simd {

namespace {

__extension__ using LongSum = __int128;

/// Adds up and divides 64-bit integers. Processors have no vector instructions for their 128-bit sums.
template <class T>
void combine_long(const ReduceJob& job) {
  const auto value = [&job](std::uint32_t source, std::size_t i) -> LongSum {
    const auto* const array = static_cast<const std::byte*>(job.sources[source]);
    const bool wide = job.wide_sources || (job.mixed && source == 1);
    return wide ? base::load<LongSum>(array + i * sizeof(LongSum)) : base::load<T>(array + i * sizeof(T));
  };
  auto* target = static_cast<std::byte*>(job.target);
  for (std::size_t i = 0; i < job.count; ++i) {
    LongSum sum = value(0, i);
    for (std::uint32_t source = 1; source < job.source_count; ++source) sum += value(source, i);
    if (job.divisor != 0) sum /= job.divisor;
    target = job.wide_target ? base::store(target, sum) : base::store(target, static_cast<T>(sum));
  }
  const auto* const result = static_cast<const std::byte*>(job.target);
  for (void* copy : job.copies) std::copy<const std::byte*>(result, target, static_cast<std::byte*>(copy));
}

}  // namespace

HWY_EXPORT(combine_integer_here);

void combine_integer(DType type, const ReduceJob& job) {
  HWY_DYNAMIC_DISPATCH(combine_integer_here)(type, job);
}

void combine_long_average(DType type, const ReduceJob& job) {
  if (type == DType::i64) return combine_long<std::int64_t>(job);
  combine_long<std::uint64_t>(job);
}

}  // namespace tutti::simd
#endif
