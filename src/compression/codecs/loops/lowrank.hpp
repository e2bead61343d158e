#pragma once

#include <cstddef>
#include <cstdint>

/// Vectorized passes of PowerSGD over a matrix. They produce the bits that arithmetic/lowrank.hpp specifies.
/// Arrays may have any alignment that floats may have.
namespace tutti::codecs::loops {

/// The shape of a matrix M (rows × columns, row by row) and of its factors P and Q. P is rows × rank, row by
/// row; Q is stored transposed, as `rank` rows of `columns`.
struct LowRank {
  std::size_t rows = 0;
  std::size_t columns = 0;
  std::size_t rank = 0;
};

/// Returns the shape for a parameter of `count` elements in `rows` rows. The rank is 0 if the parameter is
/// sent uncompressed: if it is not a matrix, or if the factors would be larger than half of it.
inline LowRank low_rank_of(std::size_t rank, std::size_t rows, std::size_t count) {
  if (rows == 0) return {};
  const std::size_t columns = count / rows;
  if (2 * rank * (rows + columns) > count) return {};
  return {.rows = rows, .columns = columns, .rank = rank};
}

/// Adds `in` to the matrix M, then computes P = M Q.
void add_and_project(const LowRank& shape, const float* in, float* matrix, const float* q, float* p);

/// Computes Q = Mᵀ P.
void project_back(const LowRank& shape, const float* matrix, const float* p, float* q);

/// Whether a product replaces the matrix, is added to it, or is subtracted from it.
enum class Accumulate : std::uint8_t { set, add, subtract };

/// Computes P Qᵀ and combines it with the matrix as `into` says.
void expand(const LowRank& shape, Accumulate into, const float* p, const float* q, float* matrix);

}  // namespace tutti::codecs::loops
