#pragma once

#include <functional>
#include <map>
#include <set>
#include <string>
#include <string_view>

#include "base/named_options.hpp"

/// A spec, such as "local:period=8", can be spelled in many ways, and what it omits depends on the defaults
/// of a release. Files therefore store resolved specs, which have one spelling for each meaning. Resolve a
/// stored spec again before you compare it, since a later release may have more options.
namespace tutti::base {

/// What ReadOptions cannot tell about the options that it reads.
struct SpecRules {
  /// The string options that consist of numbers and keywords, each with a function that gives a value its one
  /// spelling. Any other string may name a file or an address, so it is neither respelled nor inherited.
  std::map<std::string, std::string (*)(std::string_view), std::less<>> plain_strings = {};
  /// The options whose defaults follow the job, such as half of its ranks. They are written out only if they
  /// were given, so that they still follow the job when a run is resumed.
  std::set<std::string, std::less<>> job_defaults = {};
};

/// Gives each number in a text such as "1,0.50" or "hinge:10.0,4" its shortest form.
std::string shortest_numbers(std::string_view text);

/// Returns the spec with every option that `read` asks for, in alphabetical order, and with the shortest form
/// of each number. It omits defaults that `read` would not accept as values. Throws InvalidArgument if the
/// spec is invalid.
std::string resolved_spec(std::string_view spec, const ReadOptions& read, const SpecRules& rules = {});

/// Returns the spec without the options that have their defaults, for users to read. Throws InvalidArgument
/// if the spec is invalid.
std::string shortest_spec(std::string_view spec, const ReadOptions& read, const SpecRules& rules = {});

/// Returns the spec with which a run continues that has stored the resolved spec `stored`, if the user passes
/// `given`. If both have the same name, each option that `given` omits keeps its stored value, unless that
/// value is invalid together with the given ones. The result is `given`, followed by the options that are
/// needed for this. Throws InvalidArgument if `given` is invalid.
std::string continued_spec(std::string_view stored, std::string_view given, const ReadOptions& read,
                           const SpecRules& rules = {});

}  // namespace tutti::base
