#pragma once

#include <cmath>
#include <cstdint>

#include "base/bits.hpp"
#include "simd/arithmetic/half.hpp"
#include "tutti/types.hpp"

namespace tutti::workspace {

/// What is computed for each element of the arrays y, x and z. The factors a, b and c are the same for all.
/// They are ordered by the arrays that they access; see reads_x() and the functions after it.
enum class Formula : std::uint8_t {
  scale,         ///< y *= a
  divide,        ///< y /= a
  assign,        ///< y = x
  add,           ///< y += a x
  move_towards,  ///< y += a (x - y)
  maximum,       ///< y = max(a y, x), or NaN if y is NaN
  remainder,     ///< y = z - x - y
  sum,           ///< y = z + a x
  momentum,      ///< z = b z + x, and y += a z
  nesterov,      ///< z = b z + x, and y += a (b z + x)
  lookahead      ///< see look_ahead(). Here z is stored in bf16
};

inline constexpr unsigned formula_count = static_cast<unsigned>(Formula::lookahead) + 1;

/// A formula with its operands. The arrays have `count` elements, and do not overlap.
struct Elementwise {
  Formula formula = Formula::assign;
  std::uint64_t count = 0;
  float* y = nullptr;
  const float* x = nullptr;
  void* z = nullptr;
  float a = 1;
  float b = 0;
  float c = 0;
  DType rounding = DType::f32;  ///< x is first rounded to this type: fp32, bf16 or fp16
  bool is_relative = false;     ///< whether x - y takes the place of x
};

TUTTI_HD constexpr bool reads_x(Formula formula) {
  return formula >= Formula::assign;
}

TUTTI_HD constexpr bool reads_z(Formula formula) {
  return formula >= Formula::remainder;
}

TUTTI_HD constexpr bool writes_z(Formula formula) {
  return formula >= Formula::momentum;
}

TUTTI_HD inline float rounded(float value, DType type) {
  if (type == DType::bf16) return simd::from_bfloat16(simd::to_bfloat16(value));
  return type == DType::f16 ? simd::from_float16(simd::to_float16(value)) : value;
}

/// Returns the number between `one` and `other` that is closest to `value`.
TUTTI_HD inline float between(float value, float one, float other) {
  const float low = one < other ? one : other;
  const float high = one < other ? other : one;
  const float raised = value > low ? value : low;
  return raised < high ? raised : high;
}

/// Moves the weight y by its delta x and by a part of its velocity z; see methods::GlobalModel.
TUTTI_HD inline void look_ahead(float a, float b, float c, float& y, float x, float& z) {
  const float size = std::fabs(y + x);
  const float extra = between(between(z, 0, c * x), -size, size);
  const float limit = std::fabs(z) + 0.125F * a * size;
  y += x + extra;
  z += between(a * x, -limit, limit) - b * extra;
}

/// Computes one element. Every product and every sum is rounded separately.
TUTTI_HD inline void evaluate(Formula formula, float a, float b, float c, float& y, float x, float& z) {
  switch (formula) {
    case Formula::scale: y *= a; break;
    case Formula::divide: y /= a; break;
    case Formula::assign: y = x; break;
    case Formula::add: y += a * x; break;
    case Formula::move_towards: y += a * (x - y); break;
    case Formula::maximum: y = x > a * y ? x : a * y; break;
    case Formula::remainder: y = z - x - y; break;
    case Formula::sum: y = z + a * x; break;
    case Formula::momentum:
      z = b * z + x;
      y += a * z;
      break;
    case Formula::nesterov:
      z = b * z + x;
      y += a * (b * z + x);
      break;
    case Formula::lookahead: look_ahead(a, b, c, y, x, z); break;
  }
}

/// Applies a formula to arrays in host memory, with the widest vectors of the processor.
void apply_on_host(const Elementwise& operation);

}  // namespace tutti::workspace
