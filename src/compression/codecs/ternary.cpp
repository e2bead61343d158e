#include "codecs/block.hpp"

namespace tutti::codecs {
namespace {

/// ternary: encodes each value as -1, 0 or 1 times the scale of its block, with error feedback.
///
/// With rounding to nearest, values above 0.7 times the mean magnitude are sent as the mean magnitude of all
/// such values. That nearly minimizes the squared error of three levels (Li, Zhang, Liu, Ternary weight
/// networks, 2016, section 2.2). With stochastic rounding the scale is the largest magnitude, and the
/// expected value is exact.
///
/// Encoding: see BlockCodec. A code has 2 bits in two's complement; the first of four codes is in the lowest
/// bits. If the mean magnitude of a block is below 2^-100, nothing is sent.
///
/// The error of a value can be as large as the value; only error feedback corrects it. Without feedback, int8
/// is more accurate. Uncompressed gradients are faster inside a node, and on networks from about 5 GB/s for
/// each core that encodes.
std::unique_ptr<Codec> make_ternary(OptionParser& options) {
  return make_block_codec(BlockFormat::ternary, 256, {.feedback = true}, options);
}

}  // namespace

CodecDescriptor describe_ternary() {
  return {.name = "ternary",
          .summary =
              "Quantization to -1, 0 or 1 with one scale per block. Source of the threshold: Li, Zhang, Liu, "
              "Ternary weight networks, 2016",
          .make = make_ternary,
          .variants = {"block=64", "feedback=off", "rounding=stochastic"},
          .max_error = 0.9};
}

}  // namespace tutti::codecs
