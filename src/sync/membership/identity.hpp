#pragma once

#include <string>
#include <string_view>

#include "base/options.hpp"

/// The identity of a run lists its settings, one in each line. Processes train together only if their
/// identities are equal. A store outlives its processes, so the functions below also compare a process with a
/// run that another release of tutti has left in the store.
namespace tutti::membership {

/// Adds the release and the library options to the program's identity. A process that differs in these could
/// never connect, and every generation that included it would fail.
std::string complete_identity(const std::string& identity, const base::NetworkOptions& network);

/// Describes how this process differs from a run in the settings of the connection handshake. With such a
/// difference, probes fail, and the ranks of the run would look dead. Returns an empty string if the settings
/// match.
std::string difference_in_handshake(std::string_view identity_of_run, const base::NetworkOptions& network);

/// Whether a process with the identity `own` would repeat the stored run. The release and the protocol do not
/// count, and neither do settings that the release of the stored run did not have.
bool repeats_run(std::string_view stored, std::string_view own);

/// Whether a process with the identity `own` continues an unfinished run whose workers are gone. That is
/// always so for a run of another release, because a changed default looks the same as a changed option.
bool continues_run(std::string_view stored, std::string_view own);

}  // namespace tutti::membership
