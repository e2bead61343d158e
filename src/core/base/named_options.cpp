#include "base/named_options.hpp"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <charconv>
#include <cmath>
#include <limits>
#include <map>
#include <type_traits>
#include <utility>

#include "base/error.hpp"
#include "base/options.hpp"

namespace tutti::base {

namespace {

constexpr std::string_view chosen_value = "auto";

/// Larger counts of steps or samples would overflow when they are multiplied.
constexpr std::uint64_t max_count = 1'000'000'000'000;

struct Limits {
  std::uint64_t min = 0;
  std::uint64_t max = max_count;
};

Limits limits_from(std::string_view form) {
  Limits limits;
  if (form == "SEED") limits.max = std::numeric_limits<std::uint64_t>::max();
  const auto dots = form.find("..");
  if (dots == std::string_view::npos) return limits;
  require(read_number(form.substr(0, dots), limits.min) && read_number(form.substr(dots + 2), limits.max),
          "'{}' is not a range of numbers", form);
  return limits;
}

bool is_choice(std::string_view form, std::string_view text) {
  while (!form.empty()) {
    const auto end = std::min(form.find('|'), form.size());
    if (form.substr(0, end) == text) return true;
    form.remove_prefix(std::min(end + 1, form.size()));
  }
  return false;
}

template <class T>
void set(T& value, std::string_view form, const std::string& text) {
  if constexpr (std::is_same_v<T, bool>) {
    const bool on = is_choice("on|true|yes|1", text);
    require(on || is_choice("off|false|no|0", text), "expected on or off, not '{}'", text);
    value = on;
  } else if constexpr (std::is_same_v<T, std::string>) {
    const bool any = form.empty() || form[0] < 'a' || form[0] > 'z';
    require(any || is_choice(form, text), "expected {}, not '{}'", form, text);
    value = text;
  } else if constexpr (std::is_floating_point_v<T>) {
    const bool positive = form == "SECONDS";
    T number = 0;
    require(read_number(text, number) && std::isfinite(number) && (!positive || number > 0),
            "expected a number{}, not '{}'", positive ? " of seconds above 0" : "", text);
    value = number;
  } else {
    Limits limits = limits_from(form);
    limits.max = std::min(limits.max, static_cast<std::uint64_t>(std::numeric_limits<T>::max()));
    std::uint64_t number = 0;
    if (form == "BYTES")
      number = parse_bytes(text, "size");
    else
      require(read_number(text, number) && number >= limits.min && number <= limits.max,
              "expected a whole number from {} to {}, not '{}'", limits.min, limits.max, text);
    value = static_cast<T>(number);
  }
}

void set(std::optional<float>& value, std::string_view /*form*/, const std::string& text) {
  float number = 0;
  const bool chosen = text == chosen_value;
  require(chosen || (read_number(text, number) && std::isfinite(number)), "expected a number or {}, not '{}'",
          chosen_value, text);
  value = chosen ? std::nullopt : std::optional(number);
}

/// Returns "period=8", "wait=off" or "late=drop|carry|stale". The first value is the default.
std::string help_of(const OptionParser::Option& option) {
  const bool is_flag = option.fallback == "on" || option.fallback == "off";
  if (is_flag || option.alternatives.empty()) return fmt::format("{}={}", option.name, option.fallback);
  return fmt::format("{}={}|{}", option.name, option.fallback, fmt::join(option.alternatives, "|"));
}

/// Calls visit(value, options asked for) for each other value of `option` that suits the other defaults.
template <class Visit>
void try_alternatives(const ReadOptions& read, const OptionParser::Option& option, const Visit& visit) {
  for (const std::string& value :
       option.fallback.empty() ? std::vector<std::string>{"..."} : option.alternatives) {
    OptionParser options("", fmt::format("{}={}", option.name, value));
    try {
      read(options);
    } catch (const InvalidArgument&) {
      continue;
    }
    visit(value, options.asked());
  }
}

/// An option that is read when another option has one of `values`.
struct DependentOption {
  OptionParser::Option option;
  std::vector<std::string> values;
};

/// Returns the options that `read` asks for when `option` does not have its default, keyed by their help.
std::map<std::string, DependentOption> dependent_options(const ReadOptions& read,
                                                         const OptionParser::Option& option) {
  std::map<std::string, DependentOption> found;
  try_alternatives(read, option, [&](const std::string& value, const std::vector<OptionParser::Option>& all) {
    for (const OptionParser::Option& asked : all) {
      DependentOption& dependent = found[help_of(asked)];
      dependent.option = asked;
      dependent.values.push_back(value);
    }
  });
  return found;
}

}  // namespace

std::pair<std::string_view, std::string_view> split_spec(std::string_view spec) {
  const std::string_view name = spec.substr(0, spec.find(':'));
  return {name, spec.substr(std::min(name.size() + 1, spec.size()))};
}

std::vector<OptionParser::Option> default_options(const ReadOptions& read) {
  OptionParser options("", "");
  read(options);
  return options.asked();
}

std::vector<OptionParser::Option> all_options(const ReadOptions& read) {
  const std::vector<OptionParser::Option> defaults = default_options(read);
  std::vector<OptionParser::Option> all = defaults;
  for (const OptionParser::Option& option : defaults) {
    try_alternatives(read, option, [&](const std::string&, const std::vector<OptionParser::Option>& asked) {
      for (const OptionParser::Option& each : asked) {
        const auto known = std::ranges::find(all, each.name, &OptionParser::Option::name);
        if (known == all.end())
          all.push_back(each);
        else if (known->fallback != each.fallback)
          known->fallback.clear();
      }
    });
  }
  return all;
}

std::vector<OptionHelp> describe_options(const ReadOptions& read) {
  const std::vector<OptionParser::Option> defaults = default_options(read);
  std::vector<OptionHelp> rows;
  for (const OptionParser::Option& option : defaults) rows.push_back({help_of(option), option.meaning});
  for (const OptionParser::Option& option : defaults) {
    for (const auto& [help, dependent] : dependent_options(read, option)) {
      if (std::ranges::count(rows, help, &OptionHelp::usage) > 0) continue;
      const bool has_row =
          std::ranges::count(defaults, dependent.option.name, &OptionParser::Option::name) > 0;
      rows.push_back({fmt::format("{} (with {}={})", help, option.name, fmt::join(dependent.values, "|")),
                      has_row ? "The same option, with another default" : dependent.option.meaning});
    }
  }
  return rows;
}

void set_option(const OptionValue& option, std::string_view form, std::span<const std::string> arguments) {
  if (auto* const* list = std::get_if<std::vector<std::string>*>(&option)) {
    (*list)->assign(arguments.begin(), arguments.end());
    return;
  }
  require(arguments.size() == 1, "expected one value, not {}", arguments.size());
  std::visit(
      [&](auto* value) {
        if constexpr (!std::is_same_v<decltype(value), std::vector<std::string>*>)
          set(*value, form, arguments[0]);
      },
      option);
}

std::string text_of(const OptionValue& option) {
  return std::visit(
      [](const auto* value) -> std::string {
        if constexpr (std::is_same_v<decltype(value), const bool*>)
          return *value ? "on" : "off";
        else if constexpr (std::is_same_v<decltype(value), const std::vector<std::string>*>)
          return fmt::format("{}", fmt::join(*value, " "));
        else if constexpr (std::is_same_v<decltype(value), const std::optional<float>*>)
          return *value ? fmt::format("{}", **value) : std::string(chosen_value);
        else
          return fmt::format("{}", *value);
      },
      option);
}

}  // namespace tutti::base
