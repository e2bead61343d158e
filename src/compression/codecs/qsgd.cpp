#include "base/error.hpp"
#include "codecs/block.hpp"

namespace tutti::codecs {
namespace {

/// qsgd: scales each block by its Euclidean norm and rounds stochastically, without error feedback. The
/// expected value is exact. Source: QSGD (Alistarh et al., NeurIPS 2017, section 3.1), with blocks of 512
/// values. Levels are integers up to 127 (8 bits) or 7 (4 bits) instead of Elias codes, which take more time
/// than they save.
///
/// Encoding: see BlockCodec. The scale is the norm divided by the number of levels; a code is as in int8 or
/// int4. Squares are added in the order of OrderedSum.
///
/// The error of a value is less than one scale at each of the two roundings.
///
/// This codec exists for comparisons. int8:rounding=stochastic is always more accurate: a norm is up to
/// sqrt(block) times the largest value, so most levels remain unused.
std::unique_ptr<Codec> make_qsgd(OptionParser& options) {
  const std::uint64_t bits = options.number("bits", 8, 4, 8, "Bits per value: 4 or 8");
  base::require(bits == 4 || bits == 8, "invalid qsgd:bits={}: expected 4 or 8", bits);
  const BlockShape shape{.format = bits == 8 ? BlockFormat::qsgd8 : BlockFormat::qsgd4,
                         .block = options.number("block", 512, 64, max_block_size,
                                                 "Number of values that share one scale; a multiple of 64"),
                         .stochastic = true};
  return std::make_unique<BlockCodec>(shape, BlockTraits{});
}

}  // namespace

CodecDescriptor describe_qsgd() {
  return {.name = "qsgd",
          .summary =
              "Quantization with stochastic rounding, scaled by the norm of each block. Source: Alistarh et "
              "al., QSGD, NeurIPS 2017, section 3.1",
          .make = make_qsgd,
          .variants = {"block=64", "bits=4"},
          .max_error = 0.15};
}

}  // namespace tutti::codecs
