#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "simd/loops/floating.cpp"
#include "simd/loops/targets.hpp"
// Compiles this file once for each instruction set.
#include "hwy/foreach_target.h"
// Highway requires this header after foreach_target.h.
#include "simd/loops/combine-inl.hpp"

HWY_BEFORE_NAMESPACE();

namespace tutti::simd::HWY_NAMESPACE {

/// Selects the loop for the op of a job on f32 or f64.
template <DType type>
void combine_floating_type(const ReduceJob& job) {
  using Lanes = OneVector<Stored<type>>;
  switch (job.op) {
    case Op::min: return Loop<type, type, Lanes, Extreme<true>>::all(job);
    case Op::max: return Loop<type, type, Lanes, Extreme<false>>::all(job);
    case Op::product: return Loop<type, type, Lanes, Product>::all(job);
    default: break;
  }
  if (job.divisor != 0) return Loop<type, type, Lanes, Sum, true>::all(job);
  Loop<type, type, Lanes, Sum>::all(job);
}

void combine_floating_here(DType type, const ReduceJob& job) {
  if (type == DType::f32) return combine_floating_type<DType::f32>(job);
  combine_floating_type<DType::f64>(job);
}

void scale_floating_here(DType type, const ScaleJob& job) {
  if (type == DType::f32) return scale_loop<DType::f32, DType::f32, float>(job);
  scale_loop<DType::f64, DType::f64, double>(job);
}

std::int64_t target_here() {
  return HWY_TARGET;
}

}  // namespace tutti::simd::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#if HWY_ONCE
namespace tutti::simd {

HWY_EXPORT(combine_floating_here);
HWY_EXPORT(scale_floating_here);
HWY_EXPORT(target_here);

void combine_floating(DType type, const ReduceJob& job) {
  HWY_DYNAMIC_DISPATCH(combine_floating_here)(type, job);
}

void scale_floating(DType type, const ScaleJob& job) {
  HWY_DYNAMIC_DISPATCH(scale_floating_here)(type, job);
}

std::int64_t running_target() {
  return HWY_DYNAMIC_DISPATCH(target_here)();
}

}  // namespace tutti::simd
#endif
