#pragma once

#include <string>
#include <string_view>

#include "net/tls.hpp"

/// Secret files: those that users name, and the *default secret*, which tutti creates for each user.
namespace tutti::net {

/// The value of TUTTI_SECRET_FILE that turns the secret off.
inline constexpr std::string_view no_secret = "off";

/// Returns the key of a secret file. A copy of a default secret gives the same key as the original. Throws
/// InvalidArgument if the file cannot be read or has less than 16 bytes, or if this build has no OpenSSL.
PreSharedKey read_secret(const std::string& path);

/// Returns tutti/secret in the user's configuration directory. Throws InvalidArgument if there is no such
/// directory.
std::string default_secret_path();

/// Returns the key of the default secret at this path, which is created on first use. Throws InvalidArgument
/// if the file cannot be created or is incomplete, or if another user may know it.
PreSharedKey read_default_secret(const std::string& path);

/// Returns the command that replaces the default secret at this path by that of another node.
std::string command_to_copy_secret(std::string_view host, const std::string& path);

}  // namespace tutti::net
