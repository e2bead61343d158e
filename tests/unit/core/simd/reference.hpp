#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "tutti/types.hpp"

/// A scalar reference for the SIMD loops. It computes each element from the definition, with half types in
/// exact double arithmetic and integers in 128 bits.
namespace reference {

__extension__ using Int128 = __int128;
__extension__ using Uint128 = unsigned __int128;

/// One element of any type. Floating-point values are exact in a double, and integers are
/// extended to 128 bits.
struct Number {
  double floating = 0;
  Uint128 integer = 0;
};

Number read(tutti::DType type, const std::byte* p);
/// Stores a value. It is rounded to the nearest even value, integers are truncated, and NaN becomes the
/// canonical one.
void write(tutti::DType type, Number value, std::byte* p);

/// Returns a op b in the type `wide`.
Number apply(tutti::Op op, tutti::DType wide, Number a, Number b);
/// Returns a / divisor in the type `wide`.
Number divide(tutti::DType wide, Number a, std::uint64_t divisor);

/// Returns the expected result of simd::accumulator().
tutti::DType accumulator(tutti::DType type, tutti::Op op);

/// These functions convert a bit pattern to its value, and a value to the nearest bit pattern.
double f16_value(std::uint16_t bits);
double bf16_value(std::uint16_t bits);
std::uint16_t nearest_f16(double value);
std::uint16_t nearest_bf16(double value);

}  // namespace reference
