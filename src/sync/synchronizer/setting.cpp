#include "synchronizer/setting.hpp"

#include "base/named_options.hpp"
#include "codecs/codec.hpp"
#include "codecs/resolved_codec.hpp"
#include "tutti/error.hpp"

namespace tutti::synchronizer {

Setting Setting::from_text(std::string_view text) {
  // A plus sign can also be part of a number or of a path.
  for (auto plus = text.find('+'); plus != std::string_view::npos; plus = text.find('+', plus + 1)) {
    if (codecs::is_codec_name(base::split_spec(text.substr(plus + 1)).first))
      return {std::string(text.substr(0, plus)), std::string(text.substr(plus + 1))};
  }
  return {std::string(text)};
}

std::string Setting::text() const {
  return codec.empty() ? method : method + "+" + codec;
}

Setting Setting::resolved(Rank ranks) const {
  return {methods::resolved_method(method, ranks), codecs::resolved_codec(codec)};
}

Setting Setting::shortest(Rank ranks) const {
  return {methods::shortest_method(method, ranks), codecs::shortest_codec(codec)};
}

bool Setting::means(const Setting& other, Rank ranks) const {
  // The texts also match if from_text() has taken the end of a path for a codec.
  return resolved(ranks).text() == other.resolved(ranks).text() ||
         (methods::is_same_method(method, other.method, ranks) &&
          codecs::resolved_codec(codec) == codecs::resolved_codec(other.codec));
}

Setting Setting::continuing(const Setting& stored, Rank ranks, const methods::PhaseCheck& check) const {
  try {
    return {methods::continued_method(stored.method, method, ranks, check),
            codecs::continued_codec(stored.codec, codec)};
  } catch (const InvalidArgument&) {
    return *this;
  }
}

}  // namespace tutti::synchronizer
