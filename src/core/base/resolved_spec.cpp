#include "base/resolved_spec.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

#include "tutti/error.hpp"

namespace tutti::base {
namespace {

using Option = OptionParser::Option;
using OptionTexts = std::map<std::string, std::string, std::less<>>;

/// What a spec means.
struct Reading {
  OptionTexts values;  ///< of the options that a resolved spec has
  OptionTexts given;   ///< the part of `values` that is in the spec
  std::vector<Option> asked;
};

OptionParser parser_of(std::string_view spec) {
  const auto [name, options] = split_spec(spec);
  return {std::string(name), options};
}

std::string spec_with(std::string_view name, const OptionTexts& values) {
  std::string spec(name);
  for (const auto& [option, value] : values) spec += fmt::format(":{}={}", option, value);
  return spec;
}

std::string canonical_value(const Option& option, const std::string& value, const SpecRules& rules) {
  std::uint64_t whole = 0;
  if (option.kind == Option::Kind::number && read_number(value, whole)) return std::to_string(whole);
  if (option.kind == Option::Kind::real) return shortest_numbers(value);
  const auto plain = rules.plain_strings.find(option.name);
  return option.kind == Option::Kind::text && plain != rules.plain_strings.end() ? plain->second(value)
                                                                                 : value;
}

Reading reading_of(std::string_view spec, const ReadOptions& read, const SpecRules& rules) {
  OptionParser options = parser_of(spec);
  OptionParser texts = options;
  read(options);
  options.finish();
  Reading reading{.values = {}, .given = {}, .asked = options.asked()};
  for (const Option& option : reading.asked) {
    const std::string value = canonical_value(option, texts.text(option.name, option.fallback), rules);
    const bool is_given = options.is_given(option.name);
    if (is_given) reading.given.emplace(option.name, value);
    if (is_given || (!value.empty() && !rules.job_defaults.contains(option.name)))
      reading.values.emplace(option.name, value);
  }
  return reading;
}

/// Returns nothing if the spec is invalid.
std::optional<Reading> try_reading(std::string_view spec, const ReadOptions& read, const SpecRules& rules) {
  try {
    return reading_of(spec, read, rules);
  } catch (const InvalidArgument&) {
    return {};
  }
}

/// Whether the spec is valid, and its options have these values.
bool means(std::string_view spec, const OptionTexts& values, const ReadOptions& read,
           const SpecRules& rules) {
  const std::optional<Reading> reading = try_reading(spec, read, rules);
  return reading && reading->values == values;
}

}  // namespace

std::string shortest_numbers(std::string_view text) {
  std::string result;
  for (std::size_t begin = 0, end = 0; begin <= text.size(); begin = end + 1) {
    end = std::min(text.find_first_of(",:", begin), text.size());
    const std::string_view item = text.substr(begin, end - begin);
    double number = 0;
    result += read_number(item, number) ? fmt::format("{}", number == 0 ? 0 : number) : std::string(item);
    result += text.substr(end, 1);
  }
  return result;
}

std::string resolved_spec(std::string_view spec, const ReadOptions& read, const SpecRules& rules) {
  const std::string_view name = split_spec(spec).first;
  const Reading reading = reading_of(spec, read, rules);
  std::string complete = spec_with(name, reading.values);
  if (means(complete, reading.values, read, rules)) return complete;
  // A program's codec can have a default outside of the allowed range, such as 0 for "no limit".
  OptionTexts written = reading.values;
  std::erase_if(written, [&](const auto& option) {
    OptionTexts trial = reading.given;
    trial.insert(option);
    return !reading.given.contains(option.first) &&
           !means(spec_with(name, trial), reading.values, read, rules);
  });
  return spec_with(name, written);
}

std::string shortest_spec(std::string_view spec, const ReadOptions& read, const SpecRules& rules) {
  const std::string_view name = split_spec(spec).first;
  const Reading reading = reading_of(spec, read, rules);
  OptionTexts needed = reading.given;
  for (const auto& option : reading.given) {
    needed.erase(option.first);
    if (!means(spec_with(name, needed), reading.values, read, rules)) needed.insert(option);
  }
  return spec_with(name, needed);
}

std::string continued_spec(std::string_view stored, std::string_view given, const ReadOptions& read,
                           const SpecRules& rules) {
  Reading current = reading_of(given, read, rules);
  std::string spec(given);
  if (split_spec(stored).first != split_spec(given).first) return spec;
  OptionParser of_run = parser_of(stored);
  // Returns `spec` with the stored value of one more option, and updates `current`.
  const auto with_stored_value = [&]() -> std::optional<std::string> {
    for (const Option& option : current.asked) {
      const bool may_name_resource =
          option.kind == Option::Kind::text && !rules.plain_strings.contains(option.name);
      if (may_name_resource || current.given.contains(option.name) || !of_run.is_given(option.name)) continue;
      const std::string value = canonical_value(option, of_run.text(option.name, ""), rules);
      if (current.values.contains(option.name) && current.values.at(option.name) == value) continue;
      std::string longer = fmt::format("{}{}{}={}", spec, spec.ends_with(':') ? "" : ":", option.name, value);
      if (std::optional<Reading> reading = try_reading(longer, read, rules)) {
        current = std::move(*reading);
        return longer;
      }
    }
    return {};
  };
  // An option can depend on another one, so each change is followed by another attempt at all options.
  while (std::optional<std::string> longer = with_stored_value()) spec = std::move(*longer);
  return spec;
}

}  // namespace tutti::base
