#include "tutti/advice.hpp"

#include "codecs/codec.hpp"
#include "methods/policies/policy.hpp"
#include "tutti/catalog.hpp"

namespace tutti {

const Advice& codec_advice(std::string_view codec) {
  static const Advice none;
  if (codec.empty()) return none;
  codecs::make_codec(codec);  // checks the options
  return codecs::find_codec(codec).advice;
}

const Advice& method_advice(std::string_view method) {
  return methods::find_method(split_setting(method).first).advice;
}

}  // namespace tutti
