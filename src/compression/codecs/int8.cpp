#include "codecs/block.hpp"

namespace tutti::codecs {
namespace {

/// int8: scales each block by its largest magnitude and rounds to integers from -127 to 127. Source: the
/// symmetric block quantization of ZeRO++ (qgZ), optionally with stochastic rounding as in QSGD. Unlike a
/// norm, the largest magnitude uses the whole range and does not depend on the order of additions.
///
/// Encoding: see BlockCodec. A code is one signed byte.
///
/// The error of a value is at most half a scale at each of the two roundings, or one scale with stochastic
/// rounding.
///
/// Uncompressed gradients are faster inside a node, and on networks from about 10 GB/s for each core that
/// encodes. bf16 is more accurate if one value of a block is much larger than the others.
std::unique_ptr<Codec> make_int8(OptionParser& options) {
  return make_block_codec(BlockFormat::int8, 256, {.feedback = false}, options);
}

}  // namespace

CodecDescriptor describe_int8() {
  return {.name = "int8",
          .summary = "Quantization to 8-bit integers with one scale per block, as in ZeRO++ (qgZ)",
          .make = make_int8,
          .variants = {"rounding=stochastic", "block=64", "feedback=on", "feedback=on:rounding=stochastic"},
          .max_error = 0.02};
}

}  // namespace tutti::codecs
