#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

namespace tutti::base {

/// Settings that several processes must share, as names and values. A name and its value must read well
/// after "has", as in "rank 2 has codec 'int8'".
using Settings = std::vector<std::pair<std::string, std::string>>;

/// The value of a setting that is a flag.
inline const char* on_or_off(bool value) {
  return value ? "on" : "off";
}

/// Returns a line "NAME VALUE" for each setting. Processes send, store and compare settings in this form.
std::string lines_of(const Settings& settings);

/// The settings of one party to a comparison.
struct HeldSettings {
  std::string_view holder;  ///< such as "rank 2" or "the run"
  std::string_view lines;   ///< see lines_of()
};

/// Says how two lists of settings differ, for example "rank 2 has seed 3, but rank 0 has seed 1". It names
/// the first few differences and counts the rest. Returns "" if the lists are equal.
std::string describe_difference(HeldSettings one, HeldSettings other);

/// Hashes a string, to detect accidental differences. Pass the previous result as `hash` to hash several.
std::uint64_t hash_string(std::string_view text, std::uint64_t hash = 0);

}  // namespace tutti::base
