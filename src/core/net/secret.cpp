#include "net/secret.hpp"

#include <pwd.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cctype>
#include <cerrno>
#include <filesystem>
#include <fstream>
#include <iterator>
#include <optional>

#include "base/create_once.hpp"
#include "base/error.hpp"
#include "base/host.hpp"
#include "base/options.hpp"
#include "base/spelling.hpp"
#include "net/handshake.hpp"

namespace tutti::net {
namespace {

/// A secret that tutti has generated consists of this prefix and a token. The prefix shows that the secret is
/// random, so that its key needs no slow derivation.
constexpr std::string_view generated_prefix = "tutti-secret-";
constexpr std::size_t min_secret_bytes = 16;
constexpr const char* path_in_home = ".config/tutti/secret";
constexpr std::string_view other_ways =
    "set TUTTI_SECRET_FILE to a secret file that all processes have, or to 'off' to admit anybody who can "
    "reach the job";

std::string content_of_secret(const std::string& path) {
  std::ifstream file(path, std::ios::binary);
  base::require(file.is_open(), "cannot read the secret file '{}': {}", path, base::errno_text(errno));
  std::error_code error;
  base::require(!std::filesystem::is_directory(path, error), "the secret file '{}' is a directory", path);
  std::string secret((std::istreambuf_iterator<char>(file)), std::istreambuf_iterator<char>());
  while (secret.ends_with('\n') || secret.ends_with('\r')) secret.pop_back();
  return secret;
}

/// Returns what follows the prefix of a generated secret, without the white space and the byte order mark
/// that pasting it may have added. Returns nothing for any other secret.
std::optional<std::string> generated_part(std::string secret) {
  std::erase_if(secret, [](unsigned char letter) { return std::isgraph(letter) == 0; });
  if (!secret.starts_with(generated_prefix)) return std::nullopt;
  return secret.substr(generated_prefix.size());
}

PreSharedKey key_of_secret(const std::string& secret) {
  const std::string token = generated_part(secret).value_or("");
  return is_token(token) ? PreSharedKey::from_random(token) : PreSharedKey::from_passphrase(secret);
}

/// Returns HOME, or else the home directory of the account, or an empty path. Root ignores another user's
/// HOME, which `sudo -E` passes on, since files that it created there would lock that user out.
std::filesystem::path home_directory() {
  const std::string home = base::environment("HOME").value_or("");

  struct stat directory {};

  const bool is_foreign = geteuid() == 0 && stat(home.c_str(), &directory) == 0 && directory.st_uid != 0;
  if (!home.empty() && !is_foreign) return home;
  passwd account{};
  passwd* found = nullptr;
  std::array<char, 4096> strings{};
  getpwuid_r(geteuid(), &account, strings.data(), strings.size(), &found);
  return found != nullptr ? found->pw_dir : "";
}

void create_private_directories(const std::filesystem::path& directory) {
  std::error_code error;
  if (!directory.has_relative_path() || std::filesystem::exists(directory, error)) return;
  create_private_directories(directory.parent_path());
  if (mkdir(directory.c_str(), S_IRWXU) != 0 && errno != EEXIST)
    base::fail<SystemError>("cannot create '{}': {}", directory.string(), base::errno_text(errno));
}

void create_default_secret(const std::filesystem::path& path) {
  try {
    create_private_directories(path.parent_path());
    base::create_once(path, fmt::format("{}{}\n", generated_prefix, make_token()));
  } catch (const SystemError& error) {
    base::fail<InvalidArgument>("this job needs a secret, but {} {}; {}", base::host_name(), error.what(),
                                other_ways);
  }
}

/// Throws if another user may have read or written the file. A copy that has lost its mode is repaired if its
/// directory has protected it.
void require_private(const std::string& path) {
  constexpr mode_t for_others = S_IRWXG | S_IRWXO;

  struct stat file {};

  struct stat directory {};

  base::require(stat(path.c_str(), &file) == 0, "cannot read the secret file '{}': {}; {}", path,
                base::errno_text(errno), other_ways);
  base::require(file.st_uid == geteuid(),
                "the secret file '{}' belongs to another user; set HOME to your own directory, or {}", path,
                other_ways);
  if ((file.st_mode & for_others) == 0) return;
  std::error_code error;
  const bool was_protected =
      stat(std::filesystem::canonical(path, error).parent_path().c_str(), &directory) == 0 &&
      directory.st_uid == geteuid() && (directory.st_mode & for_others) == 0;
  base::require(was_protected,
                "other users can access the secret file '{}'; remove it to get a new one, or if nobody has "
                "read it, run: chmod 600 {}",
                path, base::shell_word(path));
  std::filesystem::permissions(path, std::filesystem::perms::group_all | std::filesystem::perms::others_all,
                               std::filesystem::perm_options::remove, error);
}

}  // namespace

PreSharedKey read_secret(const std::string& path) {
  base::require(PreSharedKey::available(),
                "cannot use the secret file '{}': this build has no OpenSSL; install OpenSSL 3 (Debian: "
                "libssl-dev) and build tutti again",
                path);
  const std::string secret = content_of_secret(path);
  base::require(secret.size() >= min_secret_bytes,
                "the secret file '{}' has {} bytes, expected at least {}: create one by 'head -c 32 "
                "/dev/urandom | base64 > FILE'",
                path, secret.size(), min_secret_bytes);
  return key_of_secret(secret);
}

std::string default_secret_path() {
  // The XDG Base Directory Specification says to ignore a relative path.
  const std::filesystem::path directory = base::environment("XDG_CONFIG_HOME").value_or("");
  if (directory.is_absolute()) return directory / "tutti/secret";
  const std::filesystem::path home = home_directory();
  base::require(!home.empty(),
                "this job needs a secret, but neither HOME nor XDG_CONFIG_HOME is set on {}; {}",
                base::host_name(), other_ways);
  return home / path_in_home;
}

PreSharedKey read_default_secret(const std::string& path) {
  base::require(PreSharedKey::available(),
                "this job needs a secret, but this build has no OpenSSL; install OpenSSL 3 (Debian: "
                "libssl-dev) and build tutti again, or set TUTTI_SECRET_FILE=off to admit anybody who can "
                "reach the job");
  std::error_code error;
  if (!std::filesystem::exists(path, error)) create_default_secret(path);
  require_private(path);
  const std::string secret = content_of_secret(path);
  const std::optional<std::string> token = generated_part(secret);
  // Replacing the file here could give the ranks that start together different secrets.
  base::require(token ? is_token(*token) : secret.size() >= min_secret_bytes,
                "the secret file '{}' on {} is incomplete; copy it again from another node, or to get a new "
                "one, run: rm {}",
                path, base::host_name(), base::shell_word(path));
  return key_of_secret(secret);
}

std::string command_to_copy_secret(std::string_view host, const std::string& path) {
  // The name may come from a store, and must not become an option or a second command.
  const bool is_name =
      !host.empty() && host.front() != '-' && std::ranges::all_of(host, [](unsigned char letter) {
        return std::isalnum(letter) != 0 ||
               std::string_view(".-_:").find(static_cast<char>(letter)) != std::string_view::npos;
      });
  const bool is_ipv6 = host.find(':') != std::string_view::npos;
  const std::string node = !is_name ? "NODE" : is_ipv6 ? fmt::format("[{}]", host) : std::string(host);
  // The home directory may have another path on that node.
  const bool is_in_home = path == home_directory() / path_in_home;
  return fmt::format("scp -p {} {}",
                     base::shell_word(fmt::format("{}:{}", node, is_in_home ? path_in_home : path)),
                     base::shell_word(path));
}

}  // namespace tutti::net
