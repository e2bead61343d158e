#include "base/spelling.hpp"

#include <fmt/ranges.h>

#include <algorithm>
#include <cctype>
#include <numeric>
#include <vector>

#include "base/error.hpp"
#include "base/options.hpp"
#include "base/variables.hpp"

namespace tutti::base {
namespace {

constexpr std::string_view prefix = "TUTTI_";

/// Returns the names of tutti's own environment variables, without the prefix.
std::vector<std::string_view> known_variables() {
  std::vector<std::string_view> known;
  for (const VariableGroup& group : variable_groups()) {
    for (const VariableInfo& variable : group.variables) {
      if (variable.name.starts_with(prefix)) known.push_back(variable.name.substr(prefix.size()));
    }
  }
  return known;
}

/// The number of letters to insert, delete or replace to turn one word into the other (Levenshtein).
std::size_t edits(std::string_view a, std::string_view b) {
  std::vector<std::size_t> row(b.size() + 1);
  std::iota(row.begin(), row.end(), std::size_t{0});
  for (std::size_t i = 0; i < a.size(); ++i) {
    std::size_t diagonal = row[0];
    row[0] = i + 1;
    for (std::size_t j = 0; j < b.size(); ++j) {
      const std::size_t replaced = diagonal + (a[i] == b[j] ? 0 : 1);
      diagonal = row[j + 1];
      row[j + 1] = std::min({replaced, row[j] + 1, row[j + 1] + 1});
    }
  }
  return row.back();
}

}  // namespace

std::string_view nearest(std::string_view word, std::span<const std::string_view> known) {
  for (const std::string_view candidate : known) {
    if (word.size() > 3 && candidate.starts_with(word)) return candidate;  // an abbreviation
  }
  std::string_view best;
  std::size_t fewest = word.size() / 3 + 2;  // as many edits make any short word of any other
  for (const std::string_view candidate : known) {
    const std::size_t needed = edits(word, candidate);
    if (needed >= fewest || needed >= candidate.size()) continue;
    fewest = needed;
    best = candidate;
  }
  return best;
}

std::string suggestion(std::string_view word, std::span<const std::string_view> known) {
  const std::string_view best = nearest(word, known);
  return best.empty() ? "" : fmt::format("; did you mean '{}'?", best);
}

std::string shell_word(std::string_view text) {
  const bool plain = !text.empty() && std::ranges::all_of(text, [](unsigned char c) {
    return std::isalnum(c) != 0 || c >= 0x80 ||
           std::string_view("_-./:=@%+,").find(static_cast<char>(c)) != std::string_view::npos;
  });
  if (plain) return std::string(text);
  std::string word = "'";
  for (const char c : text) word += c == '\'' ? "'\\''" : std::string(1, c);
  return word + "'";
}

NamedText split(std::string_view text) {
  NamedText parts;
  const auto cut = [&text](std::size_t at) {
    const std::string_view part = text.substr(0, at);
    text.remove_prefix(std::min(part.size() + 1, text.size()));
    return part;
  };
  parts.name = cut(text.find(':'));
  if (text.substr(0, text.find(':')).find('=') == std::string_view::npos) parts.value = cut(text.find(':'));
  parts.options = text;
  return parts;
}

std::vector<std::string> unknown_variables() {
  std::vector<std::string> names = environment_with_prefix(prefix);
  const std::vector<std::string_view> variables = known_variables();
  std::erase_if(names, [&variables](const std::string& name) {
    const std::string_view rest = std::string_view(name).substr(prefix.size());
    return std::ranges::find(variables, rest) != variables.end() || rest.starts_with("TEST_");
  });
  return names;
}

std::string unknown_variable_message(std::string_view variable) {
  const std::vector<std::string_view> variables = known_variables();
  const std::string_view similar = nearest(variable.substr(prefix.size()), variables);
  if (!similar.empty())
    return fmt::format("unknown variable {}; did you mean {}{}?", variable, prefix, similar);
  return fmt::format("unknown variable {}; tutti reads {}{}", variable, prefix,
                     fmt::join(variables, fmt::format(", {}", prefix)));
}

}  // namespace tutti::base
