#include "codecs/cast.hpp"

namespace tutti::codecs {

/// fp16: rounds each value to 11 significant bits. Values above 65504 overflow, which is an error. See
/// make_cast().
CodecDescriptor describe_fp16() {
  return {.name = "fp16",
          .summary = "Half precision (IEEE 754 binary16)",
          .make = [](OptionParser& /*options*/) { return make_cast(DType::f16); },
          .max_error = 0.001};
}

}  // namespace tutti::codecs
