#include "codecs/cast.hpp"

namespace tutti::codecs {

/// fp16: rounds each value to 11 significant bits. Values above 65504 overflow. See make_cast().
CodecDescriptor describe_fp16() {
  return {.name = "fp16",
          .summary = "Cast to IEEE half precision. A value above 65504 overflows",
          .make = [](OptionParser& /*options*/) { return make_cast(DType::f16); },
          .max_error = 0.001};
}

}  // namespace tutti::codecs
