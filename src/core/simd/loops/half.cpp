#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "simd/loops/half.cpp"
#include "simd/loops/targets.hpp"
// Compiles this file once for each instruction set.
#include "hwy/foreach_target.h"
// Highway requires this header after foreach_target.h.
#include "simd/loops/combine-inl.hpp"

HWY_BEFORE_NAMESPACE();

namespace tutti::simd::HWY_NAMESPACE {

/// Reduces arrays of a half type or of fp32, its accumulator type, with one operation.
template <DType half, class Operation, bool divided>
void combine_half_by(const ReduceJob& job) {
  constexpr DType wide = DType::f32;
  constexpr bool brain = half == DType::bf16;
  using Wide = OneVector<float>;
  using Narrowing = std::conditional_t<brain, BrainPairs<false>, Wide>;
  using Narrow = std::conditional_t<brain, BrainPairs<true>, Wide>;
  if (job.mixed) {
    if (job.wide_target) return Loop<half, wide, Wide, Operation, divided, wide>::two(job);
    return Loop<half, half, Narrowing, Operation, divided, wide>::two(job);
  }
  if (job.wide_sources) return Loop<wide, half, Narrowing, Operation, divided>::all(job);
  if (job.wide_target) return Loop<half, wide, Wide, Operation, divided>::all(job);
  return Loop<half, half, Narrow, Operation, divided>::all(job);
}

/// Selects the loop for the op of a job. At least one array has the half type; other jobs use
/// combine_floating().
template <DType half>
void combine_half_type(const ReduceJob& job) {
  switch (job.op) {
    case Op::min: return Loop<half, half, OneVector<std::int16_t>, HalfExtreme<true, half>>::all(job);
    case Op::max: return Loop<half, half, OneVector<std::int16_t>, HalfExtreme<false, half>>::all(job);
    case Op::product: return combine_half_by<half, Product, false>(job);
    default: break;
  }
  if (job.divisor != 0) return combine_half_by<half, Sum, true>(job);
  combine_half_by<half, Sum, false>(job);
}

/// Multiplies an array of a half type by a number.
template <DType half>
void scale_half_type(const ScaleJob& job) {
  if (!job.wide_target) return scale_loop<half, half, float>(job);
  scale_loop<half, DType::f32, float>(job);
}

void combine_half_here(DType type, const ReduceJob& job) {
  if (type == DType::f16) return combine_half_type<DType::f16>(job);
  combine_half_type<DType::bf16>(job);
}

void scale_half_here(DType type, const ScaleJob& job) {
  if (type == DType::f16) return scale_half_type<DType::f16>(job);
  scale_half_type<DType::bf16>(job);
}

}  // namespace tutti::simd::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tutti::simd {

HWY_EXPORT(combine_half_here);
HWY_EXPORT(scale_half_here);

void combine_half(DType type, const ReduceJob& job) {
  HWY_DYNAMIC_DISPATCH(combine_half_here)(type, job);
}

void scale_half(DType type, const ScaleJob& job) {
  HWY_DYNAMIC_DISPATCH(scale_half_here)(type, job);
}

}  // namespace tutti::simd
#endif
