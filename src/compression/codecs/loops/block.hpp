#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "codecs/arithmetic/block.hpp"
#include "codecs/arithmetic/philox.hpp"

/// Vectorized loops that encode and decode blocks of scaled values. arithmetic/block.hpp specifies what they
/// compute.
namespace tutti::codecs {

/// The options of a block codec.
struct BlockShape {
  BlockFormat format = BlockFormat::int8;
  std::size_t block = 256;  ///< values in a block: a multiple of 64, at most max_block_size
  bool stochastic = false;  ///< stochastic rounding instead of to nearest

  /// Returns the bytes of an encoding of `count` values.
  std::size_t bytes(std::size_t count) const;
};

/// Encodes `in` into `out`, and writes all shape.bytes(in.size()) bytes.
///
/// If `residual` is not null, it is added to `in` first and then replaced by what was not sent. The residual
/// of a block with NaN or infinity does not change, so that it is sent once the gradient is finite again.
/// `first` is the index of in[0] in its parameter, which random draws depend on.
void encode_blocks(const BlockShape& shape, const RandomKey& draws, std::uint64_t first,
                   std::span<const float> in, float* residual, std::byte* out);

/// Decodes what encode_blocks() wrote. If `add` is true the values are added to `out`, otherwise they replace
/// it.
void decode_blocks(const BlockShape& shape, const std::byte* in, std::span<float> out, bool add);

}  // namespace tutti::codecs
