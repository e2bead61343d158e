#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "tutti/types.hpp"

/// The interface between simd.cpp, which checks arguments, and the loops, which rely on that. Only this
/// folder uses it.
namespace tutti::simd {

/// A reduction of several arrays to one. A conversion is a reduction of a single array. Wide arrays have the
/// accumulator type, and all others the element type.
struct ReduceJob {
  Op op = Op::sum;
  bool wide_sources = false;  ///< all sources are wide
  bool wide_target = false;
  bool mixed = false;  ///< there are two sources, and only the second is wide
  const void* const* sources = nullptr;
  std::uint32_t source_count = 0;
  void* target = nullptr;
  std::span<void* const> copies = {};  ///< further arrays that receive the same values as the target
  std::size_t count = 0;               ///< elements of each array
  std::uint64_t divisor = 0;           ///< number by which sums are divided; 0 if they are not
};

/// A multiplication of an array by a number: target[i] = source[i] * factor.
struct ScaleJob {
  bool wide_target = false;
  const void* source = nullptr;
  void* target = nullptr;
  std::size_t count = 0;
  double factor = 1;
};

/// Reductions of f32 and f64.
void combine_floating(DType type, const ReduceJob& job);
/// Reductions of f16 and bf16.
void combine_half(DType type, const ReduceJob& job);
/// Reductions of integers, except averages of 64-bit types.
void combine_integer(DType type, const ReduceJob& job);
/// Averages of 64-bit integers, and conversions between them and their accumulator type.
void combine_long_average(DType type, const ReduceJob& job);

/// Multiplications of f32 and f64.
void scale_floating(DType type, const ScaleJob& job);
/// Multiplications of f16 and bf16.
void scale_half(DType type, const ScaleJob& job);

/// Highway's bit of the instruction set that the loops use now.
std::int64_t running_target();

}  // namespace tutti::simd
