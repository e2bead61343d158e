#include "codecs/block.hpp"

namespace tutti::codecs {
namespace {

/// onebit: encodes each value as its sign times the mean magnitude of its block, with error feedback. Source:
/// 1-bit SGD (Seide et al., Interspeech 2014). The scale is that of error-feedback signSGD (Karimireddy et
/// al., ICML 2019), but one for each block, which keeps more information than a single one.
///
/// `warmup` is the number of uncompressed steps at the start. 1-bit Adam (Tang et al., ICML 2021) has them so
/// that second moments can settle.
///
/// Encoding: see BlockCodec. A code is the sign bit; the first of eight codes is in the lowest bit. Means are
/// computed in the order of OrderedSum.
///
/// The error of a value can be as large as the value; only error feedback corrects it. Large learning rates
/// need a warm-up of about a sixth of all steps, if the rate decays. A block of 64 values costs 1.5 bits for
/// each value. 1024 values would cost 1.03 bits, but most runs do not converge with that error.
///
/// Uncompressed gradients are faster inside a node, and on networks from about 10 GB/s for each core that
/// encodes. int8 is more accurate, and needs fewer steps if gradients are noisy.
std::unique_ptr<Codec> make_onebit(OptionParser& options) {
  const BlockShape shape{.format = BlockFormat::onebit,
                         .block = options.number("block", 64, 64, max_block_size,
                                                 "Number of values that share one scale; a multiple of 64")};
  const BlockTraits traits{
      .feedback = options.flag("feedback", true,
                               "Error feedback: keep the rounding error, and add it to the next values"),
      .exact_steps = options.number("warmup", 0, 0, max_steps,
                                    "Number of steps at the start that are sent uncompressed")};
  return std::make_unique<BlockCodec>(shape, traits);
}

}  // namespace

CodecDescriptor describe_onebit() {
  return {.name = "onebit",
          .summary =
              "Quantization to the sign of each value, with one scale per block. Source: Seide et al., 1-bit "
              "SGD, Interspeech 2014; for the warm-up, Tang et al., 1-bit Adam, ICML 2021",
          .make = make_onebit,
          .advice = delayed_gradient_advice(),
          .keeps_zeros = false,
          .variants = {"block=128", "feedback=off", "warmup=1"},
          .max_error = 0.9};
}

}  // namespace tutti::codecs
