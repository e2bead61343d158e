#include "codecs/cast.hpp"

namespace tutti::codecs {

/// bf16: rounds each value to 8 significant bits, and keeps the range of fp32. See make_cast().
CodecDescriptor describe_bf16() {
  return {.name = "bf16",
          .summary = "Cast to bfloat16, which has 16 bits and the range of fp32",
          .make = [](OptionParser& /*options*/) { return make_cast(DType::bf16); },
          .max_error = 0.005};
}

}  // namespace tutti::codecs
