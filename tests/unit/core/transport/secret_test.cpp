// Tests the default secret: its file, and the rule by which it encrypts.
#include "net/secret.hpp"

#include <pwd.h>
#include <unistd.h>

#include <filesystem>
#include <fstream>
#include <future>
#include <iterator>
#include <string>
#include <vector>

#include "net/addresses.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "support/skip.hpp"
#include "support/variable.hpp"

using namespace tutti;

TEST_CASE("only addresses that are routed on the Internet are public") {
  for (const char* const host : {"10.0.0.0",     "10.255.255.255",  "172.16.0.0",      "172.31.255.255",
                                 "192.168.0.0",  "192.168.255.255", "100.64.0.0",      "100.127.255.255",
                                 "169.254.0.1",  "127.0.0.1",       "127.9.9.9",       "localhost",
                                 "::1",          "fc00::",          "fdff:ffff::1",    "fe80::1",
                                 "fe80::1%eth0", "febf::1",         "::ffff:10.1.2.3", "::ffff:7f00:1"}) {
    INFO(host);
    CHECK_FALSE(net::is_public(host));
  }
  for (const char* const host :
       {"9.255.255.255", "11.0.0.0", "172.15.255.255", "172.32.0.0", "192.167.255.255", "192.169.0.0",
        "100.63.255.255", "100.128.0.0", "203.0.113.7", "2001:db8::1", "fbff::1", "a00::1",
        "::ffff:203.0.113.7", "node7"}) {
    INFO(host);
    CHECK(net::is_public(host));
  }
}

TEST_CASE("a group encrypts if it spans nodes and any of their addresses is public") {
  const auto on = [](const std::string& node, const std::vector<std::string>& hosts) {
    return net::Contact{.location = {}, .machine = node, .stack = node, .hosts = hosts};
  };
  const net::Contact inside = on("a", {"10.0.0.1"});
  const net::Contact outside = on("b", {"10.0.0.2", "2001:db8::2"});
  CHECK(net::crosses_public_network({inside, outside}));
  CHECK(net::crosses_public_network({outside, inside, inside}));
  CHECK_FALSE(net::crosses_public_network({inside, on("c", {"fd00::3"})}));
  CHECK_FALSE(net::crosses_public_network({outside, outside}));
}

TEST_CASE("without a HOME of its own, a process has the default secret of its account", "[real-time]") {
  const passwd* const account = getpwuid(geteuid());  // NOLINT(concurrency-mt-unsafe): no other thread runs
  skip_unless(account != nullptr, "this user has no account");
  const std::string expected = std::filesystem::path(account->pw_dir) / ".config/tutti/secret";
  const Variable no_directory("XDG_CONFIG_HOME", "");
  const Variable no_home("HOME", "");
  CHECK(net::default_secret_path() == expected);
  const Folder folder;
  if (geteuid() != 0 || chown(folder.path("").c_str(), 12345, 12345) != 0) return;
  const Variable other_home("HOME", folder.path("").c_str());
  CHECK(net::default_secret_path() == expected);
}

TEST_CASE("processes that start together create one private default secret", "[real-time]") {
  namespace fs = std::filesystem;
  skip_unless(net::PreSharedKey::available(), "the build has no OpenSSL");
  const Folder folder;
  const std::string path = folder.path("config/tutti/secret");
  std::vector<std::future<net::PreSharedKey>> keys(16);
  for (auto& key : keys) key = std::async(std::launch::async, net::read_default_secret, path);
  for (auto& key : keys) key.wait();
  for (auto& key : keys) CHECK(key.get().bytes == net::read_secret(path).bytes);
  CHECK(fs::status(path).permissions() == (fs::perms::owner_read | fs::perms::owner_write));
  CHECK(fs::status(folder.path("config/tutti")).permissions() == fs::perms::owner_all);
  CHECK(std::distance(fs::directory_iterator(folder.path("config/tutti")), {}) == 1);
  CHECK(net::read_default_secret(folder.path("other/secret")).bytes != net::read_secret(path).bytes);
}

TEST_CASE("a pasted default secret works, and a damaged or exposed one is refused") {
  namespace fs = std::filesystem;
  skip_unless(net::PreSharedKey::available(), "the build has no OpenSSL");
  const Folder folder;
  const std::string path = folder.path("secret");
  const net::PreSharedKey original = net::read_default_secret(path);
  CHECK(original.is_random);
  std::string text;
  std::ifstream(path) >> text;
  for (const std::string& pasted : {text, text + "\r\n", " " + text + " \n\n", "\xEF\xBB\xBF" + text})
    CHECK(net::read_default_secret(folder.write("secret", pasted)).bytes == original.bytes);
  for (std::size_t size = 0; size < text.size(); ++size)
    CHECK_THROWS_WITH(net::read_default_secret(folder.write("secret", text.substr(0, size))),
                      ContainsSubstring("is incomplete"));
  CHECK_FALSE(net::read_default_secret(folder.write("secret", "a phrase that a user made up")).is_random);

  folder.write("secret", text);
  fs::permissions(path, fs::perms::others_read, fs::perm_options::add);
  CHECK(net::read_default_secret(path).bytes == original.bytes);
  CHECK((fs::status(path).permissions() & fs::perms::others_all) == fs::perms::none);
  fs::permissions(path, fs::perms::others_read, fs::perm_options::add);
  fs::permissions(folder.path(), fs::perms::others_exec, fs::perm_options::add);
  CHECK_THROWS_WITH(net::read_default_secret(path), ContainsSubstring("chmod 600"));
  CHECK_THROWS_WITH(net::read_default_secret(path + "/tutti/secret"), ContainsSubstring("TUTTI_SECRET_FILE"));
}

TEST_CASE("the command that copies a secret runs nothing that a store has supplied") {
  CHECK(net::command_to_copy_secret("node7", "/etc/secret") == "scp -p node7:/etc/secret /etc/secret");
  CHECK_THAT(net::command_to_copy_secret("fd00::1", "/s"), ContainsSubstring("[fd00::1]:/s"));
  for (const char* const host : {"", "-oProxyCommand", "a;b", "$(a)"})
    CHECK(net::command_to_copy_secret(host, "/s") == "scp -p NODE:/s /s");
}
