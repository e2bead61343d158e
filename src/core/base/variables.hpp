#pragma once

#include <cstdint>
#include <span>
#include <string_view>

namespace tutti::base {

/// What the value of a variable looks like. It tells a misspelled setting from a variable of other software.
enum class ValueKind : std::uint8_t {
  word,
  flag,    ///< such as on or off
  number,  ///< anything that begins with a digit
  path,
  of_script,  ///< the library does not read it, and so does not look for misspellings
};

/// The documentation of one environment variable.
struct VariableInfo {
  std::string_view name;
  std::string_view default_value;  ///< a value, or what applies if the variable is not set
  std::string_view meaning;
  ValueKind value = ValueKind::word;
};

/// Variables that are listed under one heading.
struct VariableGroup {
  std::string_view heading;
  std::span<const VariableInfo> variables;
};

/// Returns the environment variables that configure the library, the program and the scripts. A name that
/// only resembles one in this list is refused. `tutti info --list-variables` prints the list,
/// and docs/reference/environment.md shows that output.
std::span<const VariableGroup> variable_groups();

}  // namespace tutti::base
