#pragma once

#include <memory>

#include "codecs/codec.hpp"

namespace tutti::codecs {

/// Creates a codec that rounds every value to `type`, f16 or bf16, to nearest even.
///
/// Encoding: 2 bytes for each value, little endian. Reduction: the owner of a slice adds the values of all
/// ranks in fp32 and rounds the sum once. The error therefore does not grow with the rank count, as it would
/// with 16-bit partial sums. Inside a node, uncompressed gradients are faster, since converting takes longer
/// than copying.
std::unique_ptr<Codec> make_cast(DType type);

}  // namespace tutti::codecs
