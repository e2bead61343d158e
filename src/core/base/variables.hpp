#pragma once

#include <span>
#include <string_view>

namespace tutti::base {

/// The documentation of one environment variable.
struct VariableInfo {
  std::string_view name;
  std::string_view default_value;  ///< a value, or what applies if the variable is not set
  std::string_view meaning;
};

/// Variables that are listed under one heading.
struct VariableGroup {
  std::string_view heading;
  std::span<const VariableInfo> variables;
};

/// Returns the environment variables that configure the library, the program and the scripts. A name that
/// begins with TUTTI_ is refused unless it is in this list. `tutti info --list-variables` prints the list,
/// and docs/reference/environment.md shows that output.
std::span<const VariableGroup> variable_groups();

}  // namespace tutti::base
