#include "tutti/advice.hpp"

#include "codecs/codec.hpp"
#include "methods/policies/policy.hpp"
#include "reducer/codec_autotuner.hpp"
#include "reducer/cost.hpp"
#include "tutti/catalog.hpp"

namespace tutti {

const Advice& codec_advice(std::string_view codec) {
  static const Advice none;
  if (codec.empty()) return none;
  const auto max_error = reducer::autotuning_error_class(codec);
  if (!max_error) return codecs::find_codec(codec).advice;
  // Every codec trains without momentum, so the advice of a candidate that needs that suits all.
  for (const reducer::CodecCandidate& candidate : reducer::candidates_of(*max_error)) {
    if (!candidate.codec) continue;
    const Advice& advice = codecs::find_codec(candidate.spec).advice;
    if (advice.without_momentum) return advice;
  }
  return none;
}

const Advice& method_advice(std::string_view method) {
  return methods::find_method(split_setting(method).first).advice;
}

}  // namespace tutti
