#include "tutti/option_parser.hpp"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>

#include "base/error.hpp"
#include "base/named_options.hpp"
#include "base/spelling.hpp"

namespace tutti {
namespace {

bool begins_option(std::string_view text) {
  return text.substr(0, text.find(':')).find('=') != std::string_view::npos;
}

}  // namespace

OptionParser::OptionParser(std::string owner, std::string_view text) : owner_(std::move(owner)) {
  while (!text.empty()) {
    auto end = std::min(text.find(':'), text.size());
    while (end + 1 < text.size() && !begins_option(text.substr(end + 1)))
      end = std::min(text.find(':', end + 1), text.size());
    const std::string_view option = text.substr(0, end);
    const auto equals = option.find('=');
    base::require(equals != std::string_view::npos && equals > 0 && equals + 1 < option.size(),
                  "{}: '{}' is not an option; expected name=value", owner_, option);
    const bool fresh =
        given_.emplace(std::string(option.substr(0, equals)), std::string(option.substr(equals + 1))).second;
    base::require(fresh, "{}: option '{}' is given twice", owner_, option.substr(0, equals));
    text.remove_prefix(std::min(end + 1, text.size()));
  }
}

const std::string* OptionParser::find(Option option, std::string_view meaning) {
  option.meaning = meaning;
  const auto given = given_.find(option.name);
  asked_.push_back(std::move(option));
  return given == given_.end() ? nullptr : &given->second;
}

std::uint64_t OptionParser::number(std::string_view name, std::uint64_t fallback, std::uint64_t min,
                                   std::uint64_t max, std::string_view meaning) {
  const std::string* text =
      find({Option::Kind::number, std::string(name), std::to_string(fallback)}, meaning);
  if (text == nullptr) return fallback;
  std::uint64_t value = 0;
  base::require(base::read_number(*text, value) && value >= min && value <= max,
                "{}: {}='{}': expected a whole number from {} to {}", owner_, name, *text, min, max);
  return value;
}

double OptionParser::real(std::string_view name, double fallback, double min, double max,
                          std::string_view meaning) {
  const std::string* text =
      find({Option::Kind::real, std::string(name), fmt::format("{}", fallback)}, meaning);
  if (text == nullptr) return fallback;
  double value = 0;
  base::require(base::read_number(*text, value) && value >= min && value <= max,
                "{}: {}='{}': expected a number from {} to {}", owner_, name, *text, min, max);
  return value;
}

std::size_t OptionParser::index(std::string_view name, const std::vector<std::string_view>& allowed,
                                std::string_view meaning) {
  base::require(!allowed.empty(), "{}: option '{}' has no value to choose from", owner_, name);
  const std::string* text = find({Option::Kind::choice, std::string(name), std::string(allowed.front()),
                                  std::vector<std::string>(allowed.begin() + 1, allowed.end())},
                                 meaning);
  if (text == nullptr) return 0;
  const auto found = std::ranges::find(allowed, *text);
  base::require(found != allowed.end(), "{}: {}='{}': expected {}", owner_, name, *text,
                fmt::join(allowed, " or "));
  return static_cast<std::size_t>(found - allowed.begin());
}

bool OptionParser::flag(std::string_view name, bool fallback, std::string_view meaning) {
  const std::string* text = find(
      {Option::Kind::flag, std::string(name), fallback ? "on" : "off", {fallback ? "off" : "on"}}, meaning);
  if (text == nullptr) return fallback;
  base::require(*text == "on" || *text == "off", "{}: {}='{}': expected on or off", owner_, name, *text);
  return *text == "on";
}

std::string OptionParser::text(std::string_view name, std::string_view fallback, std::string_view meaning) {
  const std::string* text = find({Option::Kind::text, std::string(name), std::string(fallback)}, meaning);
  return text == nullptr ? std::string(fallback) : *text;
}

void OptionParser::finish() const {
  std::vector<std::string_view> known;
  for (const Option& option : asked_) known.push_back(option.name);
  for (const auto& [name, value] : given_) {
    base::require(std::ranges::find(known, name) != known.end(), "{} has no option '{}'{}{}{}", owner_, name,
                  known.empty() ? "" : "; it has ", fmt::join(known, ", "), base::suggestion(name, known));
  }
}

}  // namespace tutti
