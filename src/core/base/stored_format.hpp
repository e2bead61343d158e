#pragma once

#include <cstdint>
#include <string>
#include <string_view>

#include "tutti/error.hpp"
#include "tutti/state.hpp"

/// What users store with one release opens in every later release. Each stored format therefore names its
/// kind and its version, and has one function that upgrades older versions right after loading. No other code
/// knows about older versions. docs/reference/formats.md lists the formats.
namespace tutti::base {

class Json;

/// A kind of stored data, and the version of it that this release writes.
struct StoredFormat {
  std::string_view kind;  ///< such as "reducer state"; it is stored, so it must never change
  std::uint64_t version = 1;
};

/// The error for data that a newer release has written. Such data is intact, so a reader must stop instead of
/// skipping or replacing it.
class NewerFormat : public InvalidArgument {
 public:
  using InvalidArgument::InvalidArgument;
};

/// Throws NewerFormat if `version` is higher than that of `format`. `origin` names the data, as a quoted path
/// does. `release` is the release that has written it, or empty if that is unknown.
void require_known_version(const StoredFormat& format, std::uint64_t version, std::string_view origin,
                           std::string_view release = {});

/// A State names its format in the entries "kind", "version" and "release" under this prefix.
inline constexpr std::string_view format_prefix = "format/";

/// Adds these entries to a state.
void stamp(State& state, const StoredFormat& format);

/// Returns the version of a state, which is 1 if it has no stamp. Throws NewerFormat, or InvalidArgument if
/// the state is of another kind.
std::uint64_t version_of(const State& state, const StoredFormat& format);

/// A JSON object names its format in the keys "kind", "format" for the version, and "release". Adds them.
void stamp(Json& object, const StoredFormat& format);

/// Returns these keys and their values as text without braces, for a writer that formats its JSON itself.
std::string stamp_as_json_members(const StoredFormat& format);

}  // namespace tutti::base
