#include "base/settings.hpp"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <set>

#include "base/random.hpp"

namespace tutti::base {
namespace {

using Lines = std::vector<std::string_view>;

Lines split_lines(std::string_view text) {
  Lines lines;
  while (!text.empty()) {
    lines.push_back(text.substr(0, text.find('\n')));
    text.remove_prefix(std::min(lines.back().size() + 1, text.size()));
  }
  return lines;
}

/// Returns the lines of `one` that `other` lacks. A line that is repeated must be repeated as often.
Lines only_in(const Lines& one, const Lines& other) {
  std::multiset<std::string_view> unmatched(other.begin(), other.end());
  Lines missing;
  for (const std::string_view line : one) {
    if (unmatched.extract(line).empty()) missing.push_back(line);
  }
  return missing;
}

std::string enumerate(Lines lines) {
  constexpr std::size_t shown = 3;
  if (lines.empty()) return "no such setting";
  const std::string rest = lines.size() > shown ? fmt::format(" and {} more", lines.size() - shown) : "";
  lines.resize(std::min(lines.size(), shown));
  return fmt::format("{}{}", fmt::join(lines, " and "), rest);
}

}  // namespace

std::string lines_of(const Settings& settings) {
  std::string lines;
  for (const auto& [name, value] : settings) {
    for (const char letter : fmt::format("{} {}", name, value)) {
      if (letter == '\n')
        lines += "\\n";
      else
        lines += letter;
    }
    lines += '\n';
  }
  return lines;
}

std::string describe_difference(HeldSettings one, HeldSettings other) {
  if (one.lines == other.lines) return "";
  const Lines ones = split_lines(one.lines);
  const Lines others = split_lines(other.lines);
  const Lines only_ones = only_in(ones, others);
  const Lines only_others = only_in(others, ones);
  if (only_ones.empty() && only_others.empty())
    return fmt::format("{} has the settings of {}, but in another order", one.holder, other.holder);
  return fmt::format("{} has {}, but {} has {}", one.holder, enumerate(only_ones), other.holder,
                     enumerate(only_others));
}

std::uint64_t hash_string(std::string_view text, std::uint64_t hash) {
  for (const char letter : text) hash = mix(hash ^ static_cast<std::uint8_t>(letter));
  return mix(hash + text.size());
}

}  // namespace tutti::base
