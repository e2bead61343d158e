#include "codecs/resolved_codec.hpp"

#include "base/resolved_spec.hpp"
#include "codecs/codec.hpp"
#include "codecs/defaults_for_deltas.hpp"
#include "tutti/error.hpp"

namespace tutti::codecs {
namespace {

base::ReadOptions option_reader_of(std::string_view spec, Input input) {
  if (input == Input::deltas && depends_on_input(spec)) return make_dgc_for_deltas;
  return find_codec(spec).make;
}

std::string respelled_codec(std::string_view spec, Input input, decltype(base::resolved_spec)& respell) {
  if (spec.empty()) return {};
  try {
    return respell(spec, option_reader_of(spec, input), {});
  } catch (const InvalidArgument&) {
    return std::string(spec);
  }
}

}  // namespace

bool depends_on_input(std::string_view spec) {
  return base::split_spec(spec).first == "dgc";
}

std::string resolved_codec(std::string_view spec, Input input) {
  return respelled_codec(spec, input, base::resolved_spec);
}

std::string shortest_codec(std::string_view spec, Input input) {
  return respelled_codec(spec, input, base::shortest_spec);
}

std::string continued_codec(std::string_view stored, std::string_view given, Input input) {
  if (given.empty()) return {};
  return base::continued_spec(resolved_codec(stored, input), given, option_reader_of(given, input));
}

}  // namespace tutti::codecs
