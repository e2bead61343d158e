#pragma once

#include <map>
#include <string>
#include <string_view>

#include "base/named_options.hpp"

namespace tutti {

/// Returns the value that `read` gets for each option of a spec, in the spelling of a default. Specs with
/// equal results mean the same. Throws InvalidArgument if the spec is invalid.
inline std::map<std::string, std::string> values_read_from(std::string_view spec,
                                                           const base::ReadOptions& read) {
  OptionParser options("spec", base::split_spec(spec).second);
  OptionParser texts = options;
  read(options);
  options.finish();
  std::map<std::string, std::string> values;
  for (const OptionParser::Option& option : options.asked()) {
    const std::string text = texts.text(option.name, option.fallback);
    double number = 0;
    values[option.name] = base::read_number(text, number) ? base::text_of(&number) : text;
  }
  return values;
}

}  // namespace tutti
