#include "codecs/block.hpp"

namespace tutti::codecs {
namespace {

/// int4: scales each block by its largest magnitude and rounds to integers from -7 to 7, with error feedback.
/// Source: the symmetric block quantization of ZeRO++ (qgZ). Blocks have 64 values, fewer than in int8: with
/// few levels, one large value costs its neighbors more than an additional scale.
///
/// Encoding: see BlockCodec. A code has 4 bits in two's complement; the first of two codes is in the lower
/// half of the byte.
///
/// The error of a value is at most half a scale at each of the two roundings, or one scale with stochastic
/// rounding. A scale is a seventh of the block's largest magnitude.
///
/// Uncompressed gradients are faster inside a node, and on networks from about 10 GB/s for each core that
/// encodes. int8 is as fast, and more accurate, where latency dominates.
std::unique_ptr<Codec> make_int4(OptionParser& options) {
  return make_block_codec(BlockFormat::int4, 64, {.feedback = true}, options);
}

}  // namespace

CodecDescriptor describe_int4() {
  return {.name = "int4",
          .summary = "Quantization to 4-bit integers with one scale per block, as in ZeRO++ (qgZ)",
          .make = make_int4,
          .variants = {"block=128", "feedback=off", "rounding=stochastic"},
          .max_error = 0.25};
}

}  // namespace tutti::codecs
