#include "synchronizer/setting.hpp"

#include <algorithm>

#include "base/named_options.hpp"
#include "codecs/codec.hpp"
#include "codecs/resolved_codec.hpp"
#include "methods/policies/policy.hpp"
#include "tutti/error.hpp"

namespace tutti::synchronizer {
namespace {

/// A run has one codec for all phases, so that of a warm-up with bsp has the defaults for deltas too.
codecs::Input codec_input_of(const Setting& setting, Rank ranks) {
  if (!codecs::depends_on_input(setting.codec)) return codecs::Input::gradients;
  try {
    const bool sends_deltas =
        std::ranges::any_of(methods::make_phases(setting.method, 0, ranks, 0, 0),
                            [](const methods::Phase& phase) { return phase.sends_deltas(true); });
    return sends_deltas ? codecs::Input::deltas : codecs::Input::gradients;
  } catch (const InvalidArgument&) {
    return codecs::Input::gradients;
  }
}

std::string resolved_codec_of(const Setting& setting, Rank ranks) {
  return codecs::resolved_codec(setting.codec, codec_input_of(setting, ranks));
}

std::string shortest_codec_of(const Setting& setting, Rank ranks) {
  return codecs::shortest_codec(setting.codec, codec_input_of(setting, ranks));
}

}  // namespace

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

std::string Setting::codec_to_make(Rank ranks) const {
  if (codec_input_of(*this, ranks) == codecs::Input::gradients) return codec;
  return codecs::shortest_codec(resolved_codec_of(*this, ranks));
}

Setting Setting::resolved(Rank ranks) const {
  return {methods::resolved_method(method, ranks), resolved_codec_of(*this, ranks)};
}

Setting Setting::shortest(Rank ranks) const {
  return {methods::shortest_method(method, ranks), shortest_codec_of(*this, ranks)};
}

bool Setting::means(const Setting& other, Rank ranks) const {
  // The texts also match if from_text() has taken the end of a path for a codec.
  return resolved(ranks).text() == other.resolved(ranks).text() ||
         (methods::is_same_method(method, other.method, ranks) &&
          resolved_codec_of(*this, ranks) == resolved_codec_of(other, ranks));
}

bool Setting::fits_state_of(const Setting& other, Rank ranks) const {
  return means(other, ranks) || (methods::has_same_state(method, other.method, ranks) &&
                                 resolved_codec_of(*this, ranks) == resolved_codec_of(other, ranks));
}

Setting Setting::continuing(const Setting& stored, Rank ranks, const methods::PhaseCheck& check) const {
  try {
    // An option that had its default keeps following the method, which may now compress something else.
    return {methods::continued_method(stored.method, method, ranks, check),
            codecs::continued_codec(shortest_codec_of(stored, ranks), codec, codec_input_of(*this, ranks))};
  } catch (const InvalidArgument&) {
    return *this;
  }
}

}  // namespace tutti::synchronizer
