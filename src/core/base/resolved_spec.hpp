#pragma once

#include <string>
#include <string_view>

#include "base/named_options.hpp"

/// A spec, such as "local:period=8", can be spelled in many ways, and what it omits depends on the defaults
/// of a release. Files therefore store resolved specs, which have one spelling for each meaning.
namespace tutti::base {

/// Returns the spec with every option that `read` asks for, in alphabetical order, and with the shortest form
/// of each number. Throws InvalidArgument if the spec is invalid.
std::string resolved_spec(std::string_view spec, const ReadOptions& read);

/// Returns the resolved spec with which a stored run continues if the user passes `given`. If both specs have
/// the same name, each option that `given` omits keeps its value in `stored`, unless that value is invalid
/// together with the given ones. Throws InvalidArgument if `given` is invalid.
std::string continued_spec(std::string_view stored, std::string_view given, const ReadOptions& read);

}  // namespace tutti::base
