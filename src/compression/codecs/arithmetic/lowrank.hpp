#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

#include "base/bits.hpp"
#include "codecs/arithmetic/numbers.hpp"

namespace tutti::codecs {

/// Matrix products of low-rank approximation. They fix the order of additions, so that SIMD loops and GPU
/// kernels produce the same bits.
///
/// A matrix M is m × n, row by row. Its factors are P (m × r, row by row) and Q (n × r, stored transposed: r
/// rows of n). Every product and every sum is rounded separately. Results that are NaN have a single form,
/// see canonical().

/// Number of partial sums of a dot product: product i is added to sum i mod 16. pairwise_sum() adds them at
/// the end.
inline constexpr std::size_t dot_sums = 16;

/// Returns an element of M Q: a row of M times a row of the transposed Q.
TUTTI_HD inline float dot(const float* a, const float* b, std::size_t count) noexcept {
  std::array<float, dot_sums> sums{};
  for (std::size_t i = 0; i < count; ++i) sums[i % dot_sums] += a[i] * b[i];
  return pairwise_sum(sums);
}

/// Number of rows of M whose products with P are added separately. Groups give a GPU enough parallel work.
inline constexpr std::size_t rows_in_group = 64;

/// Adds the products of the rows of a group to `sum`, from the first to the last, and returns it.
TUTTI_HD inline float accumulate(float sum, const float* m, std::size_t m_stride, const float* p,
                                 std::size_t p_stride, std::size_t rows) noexcept {
  for (std::size_t i = 0; i < rows; ++i) sum += m[i * m_stride] * p[i * p_stride];
  return sum;
}

/// Returns an element of Mᵀ P: the sums of all groups, added from the first to the last.
TUTTI_HD inline float project(const float* m, std::size_t m_stride, const float* p, std::size_t p_stride,
                              std::size_t rows) noexcept {
  float sum = 0;
  for (std::size_t i = 0; i < rows; i += rows_in_group) {
    const std::size_t count = rows - i < rows_in_group ? rows - i : rows_in_group;
    const float group = accumulate(0, m + i * m_stride, m_stride, p + i * p_stride, p_stride, count);
    sum = i == 0 ? group : sum + group;
  }
  return sum;
}

/// Number of partial sums, in fp64, when a column of P is summed: term i is added to sum i mod 256.
/// pairwise_sum() adds them at the end.
inline constexpr std::size_t column_sums = 256;

/// Returns an element of P Qᵀ.
TUTTI_HD inline float combine(const float* p, const float* q, std::size_t q_stride,
                              std::size_t rank) noexcept {
  float sum = p[0] * q[0];
  for (std::size_t c = 1; c < rank; ++c) sum += p[c] * q[c * q_stride];
  return sum;
}

/// Converts a random number to a float in [-1, 1), exactly.
TUTTI_HD inline float centered(std::uint32_t draw) noexcept {
  return static_cast<float>(static_cast<std::int32_t>(draw) >> 8) * 0x1p-23F;
}

}  // namespace tutti::codecs
