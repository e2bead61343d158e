#include "base/stored_format.hpp"

#include <fmt/format.h>

#include <string>

#include "base/error.hpp"
#include "base/json.hpp"
#include "tutti/version.hpp"

namespace tutti::base {

void require_known_version(const StoredFormat& format, std::uint64_t version, std::string_view origin,
                           std::string_view release) {
  if (version <= format.version) return;
  fail<NewerFormat>(
      "{} was written by a newer release of tutti{}: it has version {} of the format '{}', and tutti {} "
      "reads versions up to {}; upgrade tutti",
      origin, release.empty() ? "" : fmt::format(" ({})", release), version, format.kind, tutti::version,
      format.version);
}

void stamp(State& state, const StoredFormat& format) {
  State entries;
  entries.set("kind", std::string(format.kind));
  entries.set_integer("version", format.version);
  entries.set("release", tutti::version);
  state.add(format_prefix, entries);
}

std::uint64_t version_of(const State& state, const StoredFormat& format) {
  const State entries = state.part(format_prefix);
  if (entries.empty()) return 1;
  require(entries.text("kind") == format.kind, "{} has the format '{}'; expected '{}'", state.origin(),
          entries.text("kind"), format.kind);
  require_known_version(format, entries.integer("version"), state.origin(), entries.text("release"));
  return entries.integer("version");
}

void stamp(Json& object, const StoredFormat& format) {
  object.update({{"kind", format.kind}, {"format", format.version}, {"release", tutti::version}});
}

std::string stamp_as_json_members(const StoredFormat& format) {
  Json object = Json::object();
  stamp(object, format);
  const std::string text = object.dump();
  return text.substr(1, text.size() - 2);
}

}  // namespace tutti::base
