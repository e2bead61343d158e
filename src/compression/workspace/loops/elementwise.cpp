#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "workspace/loops/elementwise.cpp"
#include "workspace/elementwise.hpp"

#include "simd/loops/targets.hpp"
// Compiles this file once for each instruction set.
#include "hwy/foreach_target.h"
// Highway requires this header after foreach_target.h.
#include <hwy/highway.h>

#include <array>
#include <type_traits>
#include <utility>

HWY_BEFORE_NAMESPACE();

namespace tutti::workspace::HWY_NAMESPACE {

/// The formula and the rounding are template arguments, so that the loop has no branches and is vectorized.
template <Formula formula, DType rounding, bool is_relative>
void apply_to_all(const Elementwise& operation) {
  constexpr bool has_half_z = formula == Formula::lookahead;
  float* __restrict const ys = operation.y;
  const float* __restrict const xs = operation.x;
  auto* __restrict const zs = static_cast<std::conditional_t<has_half_z, std::uint16_t, float>*>(operation.z);
  const float a = operation.a;
  const float b = operation.b;
  const float c = operation.c;
  for (std::uint64_t i = 0, count = operation.count; i < count; ++i) {
    float x = 0;
    float z = 0;
    if constexpr (reads_x(formula)) x = rounded(xs[i], rounding);
    if constexpr (is_relative) x -= ys[i];
    if constexpr (has_half_z)
      z = simd::from_bfloat16(zs[i]);
    else if constexpr (reads_z(formula))
      z = zs[i];
    evaluate(formula, a, b, c, ys[i], x, z);
    if constexpr (has_half_z)
      zs[i] = simd::to_bfloat16(z);
    else if constexpr (writes_z(formula))
      zs[i] = z;
  }
}

template <Formula formula, DType rounding>
void apply_with_rounding(const Elementwise& operation) {
  (operation.is_relative ? apply_to_all<formula, rounding, true>
                         : apply_to_all<formula, rounding, false>)(operation);
}

template <Formula formula>
void apply_formula(const Elementwise& operation) {
  if (operation.rounding == DType::bf16) return apply_with_rounding<formula, DType::bf16>(operation);
  if (operation.rounding == DType::f16) return apply_with_rounding<formula, DType::f16>(operation);
  apply_with_rounding<formula, DType::f32>(operation);
}

template <unsigned... formulas>
constexpr auto loops_of(std::integer_sequence<unsigned, formulas...> /*all*/) {
  return std::array{&apply_formula<static_cast<Formula>(formulas)>...};
}

void apply_here(const Elementwise& operation) {
  static constexpr auto loops = loops_of(std::make_integer_sequence<unsigned, formula_count>());
  loops[std::to_underlying(operation.formula)](operation);
}

}  // namespace tutti::workspace::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#if HWY_ONCE

namespace tutti::workspace {

HWY_EXPORT(apply_here);

void apply_on_host(const Elementwise& operation) {
  HWY_DYNAMIC_DISPATCH(apply_here)(operation);
}

}  // namespace tutti::workspace
#endif
