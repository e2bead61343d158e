#include "codecs/resolved_codec.hpp"

#include "base/resolved_spec.hpp"
#include "codecs/codec.hpp"
#include "tutti/error.hpp"

namespace tutti::codecs {
namespace {

std::string respelled_codec(std::string_view spec, decltype(base::resolved_spec)& respell) {
  if (spec.empty()) return {};
  try {
    return respell(spec, find_codec(spec).make, {});
  } catch (const InvalidArgument&) {
    return std::string(spec);
  }
}

}  // namespace

std::string resolved_codec(std::string_view spec) {
  return respelled_codec(spec, base::resolved_spec);
}

std::string shortest_codec(std::string_view spec) {
  return respelled_codec(spec, base::shortest_spec);
}

std::string continued_codec(std::string_view stored, std::string_view given) {
  if (given.empty()) return {};
  return base::continued_spec(resolved_codec(stored), given, find_codec(given).make);
}

}  // namespace tutti::codecs
