#include "base/resolved_spec.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cstdint>
#include <functional>
#include <map>
#include <utility>
#include <vector>

#include "tutti/error.hpp"

namespace tutti::base {
namespace {

using OptionTexts = std::map<std::string, std::string, std::less<>>;

/// Gives each number of a list, such as "1,0.50", its shortest form.
std::string shortest_numbers(std::string_view list) {
  std::string result;
  for (std::size_t begin = 0, end = 0; begin <= list.size(); begin = end + 1) {
    end = std::min(list.find(',', begin), list.size());
    const std::string_view item = list.substr(begin, end - begin);
    std::uint64_t whole = 0;
    double real = 0;
    if (begin > 0) result += ',';
    if (read_number(item, whole))
      result += std::to_string(whole);
    else
      result += read_number(item, real) ? fmt::format("{}", real) : std::string(item);
  }
  return result;
}

/// Returns the value of every option that `read` asks for, except for strings that are not set.
OptionTexts values_read(OptionParser options, const ReadOptions& read) {
  OptionParser texts = options;
  read(options);
  options.finish();
  OptionTexts values;
  for (const OptionParser::Option& option : options.asked()) {
    const std::string value = texts.text(option.name, option.fallback);
    if (!value.empty()) values.emplace(option.name, shortest_numbers(value));
  }
  return values;
}

std::string spec_with(std::string_view name, const OptionTexts& values) {
  std::string spec(name);
  for (const auto& [option, value] : values) spec += fmt::format(":{}={}", option, value);
  return spec;
}

}  // namespace

std::string resolved_spec(std::string_view spec, const ReadOptions& read) {
  const auto [name, text] = split_spec(spec);
  return spec_with(name, values_read({std::string(name), text}, read));
}

std::string continued_spec(std::string_view stored, std::string_view given, const ReadOptions& read) {
  const std::string name(split_spec(given).first);
  const OptionParser of_user(name, split_spec(given).second);
  OptionTexts current = values_read(of_user, read);
  if (split_spec(stored).first != name) return spec_with(name, current);
  OptionTexts chosen = current;
  std::erase_if(chosen, [&](const auto& option) { return !of_user.is_given(option.first); });
  OptionParser of_run(name, split_spec(stored).second);
  // An option can depend on another one, so each change is followed by another attempt at all options.
  const auto keep_stored_value = [&](const std::string& option) {
    if (chosen.contains(option) || !of_run.is_given(option)) return false;
    OptionTexts trial = chosen;
    trial.emplace(option, of_run.text(option, ""));
    if (current.contains(option) && current.at(option) == trial.at(option)) return false;
    try {
      current = values_read({name, trial}, read);
    } catch (const InvalidArgument&) {
      return false;
    }
    chosen = std::move(trial);
    return true;
  };
  const std::vector<OptionParser::Option> known = all_options(read);
  while (std::ranges::any_of(known, keep_stored_value, &OptionParser::Option::name)) {
  }
  return spec_with(name, current);
}

}  // namespace tutti::base
