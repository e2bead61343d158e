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
  const std::string spec = split_setting(method).first;
  const methods::Method& named = methods::find_method(spec);
  if (named.name != "local" && named.name != "diloco") return named.advice;
  // `local` and `diloco` differ only in their defaults, so the advice depends on the outer momentum.
  const std::vector<methods::Phase> phases = methods::make_phases(spec, 0, 1, 0, 0);
  const auto& policy = std::get<methods::LockstepPolicy>(phases.back().policy);
  return methods::find_method(policy.global_model.options().momentum > 0.8F ? "diloco" : "local").advice;
}

}  // namespace tutti
