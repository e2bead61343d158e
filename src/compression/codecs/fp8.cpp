#include "codecs/block.hpp"

namespace tutti::codecs {
namespace {

/// fp8: scales each block so that its largest magnitude is 448, and rounds to e4m3. Sources: the 8-bit
/// floating point specification of the Open Compute Project (OFP8 1.0); a scale for 256 values, as in
/// flashinfer's two-shot allreduce.
///
/// Encoding: see BlockCodec. A code is one byte: sign, 4 exponent bits with bias 7, 3 mantissa bits;
/// subnormal numbers are used. The encoder never writes 0x7F or 0xFF, which are decoded as NaN.
///
/// At each of the two roundings, the error is at most a sixteenth of the value or 2^-10 scales, whichever is
/// larger. Stochastic rounding doubles both.
///
/// It is more accurate than int8 for small values beside large ones, and less accurate if the values of a
/// block have similar magnitudes. Uncompressed gradients are faster inside a node, and on networks from about
/// 6 GB/s for each core that encodes.
std::unique_ptr<Codec> make_fp8(OptionParser& options) {
  return make_block_codec(BlockFormat::fp8, 256, {.feedback = false}, options);
}

}  // namespace

CodecDescriptor describe_fp8() {
  return {.name = "fp8",
          .summary = "Quantization to 8-bit floating point (e4m3 of OCP OFP8 1.0), with one scale per block",
          .make = make_fp8,
          .variants = {"rounding=stochastic", "block=64", "feedback=on", "feedback=on:rounding=stochastic"},
          .max_error = 0.06};
}

}  // namespace tutti::codecs
