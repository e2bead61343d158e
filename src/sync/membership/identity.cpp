#include "membership/identity.hpp"

#include <algorithm>
#include <cstddef>
#include <set>

#include "base/settings.hpp"
#include "net/handshake.hpp"
#include "session/world.hpp"
#include "tutti/version.hpp"

namespace tutti::membership {
namespace {

// Stores contain these names, so they must never change.
constexpr const char* protocol_setting = "the protocol version";
constexpr const char* release_setting = "tutti version";

base::Settings handshake_settings(const base::NetworkOptions& network) {
  return {{protocol_setting, std::string(net::protocol_name)},
          {"TUTTI_ENCRYPT", base::on_or_off(network.encrypts)}};
}

/// The lines of an identity, divided into those that name the release or its protocol, and all others.
struct IdentityLines {
  std::multiset<std::string> release;
  std::multiset<std::string> settings;

  explicit IdentityLines(std::string_view identity) {
    while (!identity.empty()) {
      const std::string_view line = identity.substr(0, identity.find('\n'));
      identity.remove_prefix(std::min(line.size() + 1, identity.size()));
      const bool names_release = line.starts_with(protocol_setting) || line.starts_with(release_setting);
      (names_release ? release : settings).emplace(line);
    }
  }
};

}  // namespace

std::string complete_identity(const std::string& identity, const base::NetworkOptions& network) {
  return base::lines_of(handshake_settings(network)) + base::lines_of({{release_setting, version}}) +
         base::lines_of(common_options()) + identity;
}

std::string difference_in_handshake(std::string_view identity_of_run, const base::NetworkOptions& network) {
  const base::Settings own = handshake_settings(network);
  std::size_t end = 0;
  for (std::size_t line = 0; line < own.size(); ++line) end = identity_of_run.find('\n', end) + 1;
  return base::describe_difference({"this process", base::lines_of(own)},
                                   {"the run", identity_of_run.substr(0, end)});
}

bool repeats_run(std::string_view stored, std::string_view own) {
  const IdentityLines of_run(stored);
  const IdentityLines of_process(own);
  if (of_run.release == of_process.release) return of_run.settings == of_process.settings;
  return std::ranges::includes(of_process.settings, of_run.settings);
}

bool continues_run(std::string_view stored, std::string_view own) {
  return IdentityLines(stored).release != IdentityLines(own).release || repeats_run(stored, own);
}

}  // namespace tutti::membership
