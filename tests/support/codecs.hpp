#pragma once

#include <functional>
#include <string>
#include <vector>

#include "codecs/codec.hpp"
#include "support/amount.hpp"

/// The built-in codecs, for tests of what all of them promise.
namespace tutti {

using CodecFilter = std::function<bool(const Codec&)>;

/// Returns the specs of a codec that pass the filter: its name, and then its variants.
inline std::vector<std::string> specs_of(const CodecDescriptor& descriptor, const CodecFilter& filter = {}) {
  std::vector<std::string> specs{descriptor.name};
  for (const std::string& variant : descriptor.variants) specs.push_back(descriptor.name + ":" + variant);
  if (filter)
    std::erase_if(specs, [&](const std::string& spec) { return !filter(*codecs::make_codec(spec)); });
  return specs;
}

inline std::vector<std::string> all_codec_specs(const CodecFilter& filter = {}) {
  std::vector<std::string> all;
  for (const CodecDescriptor& descriptor : codecs::codec_table()) {
    for (const std::string& spec : specs_of(descriptor, filter)) all.push_back(spec);
  }
  return all;
}

/// The same in long tests. Short ones get the last spec of each codec.
inline std::vector<std::string> some_codec_specs(const CodecFilter& filter = {}) {
  if (is_long_test()) return all_codec_specs(filter);
  std::vector<std::string> some;
  for (const CodecDescriptor& descriptor : codecs::codec_table()) {
    if (const auto specs = specs_of(descriptor, filter); !specs.empty()) some.push_back(specs.back());
  }
  return some;
}

}  // namespace tutti
