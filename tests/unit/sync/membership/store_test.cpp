// Tests that both stores write each key once, whatever its value, and report their failures.
#include <sys/stat.h>

#include <set>
#include <thread>
#include <vector>

#include "support/catch.hpp"
#include "support/skip.hpp"
#include "unit/sync/membership/etcd.hpp"

using namespace tutti;

namespace {

void check_store(const std::string& location) {
  const auto store = open_store(location);
  CHECK_FALSE(store->find("1/entry/0"));
  std::string all_bytes;
  for (int byte = 0; byte < 256; ++byte) all_bytes += static_cast<char>(byte);
  std::vector<std::string> keys{"1/entry/0", "1.entry.0", "1%2Eentry%2E0", "1/rank 0", "..", "1/entry/00"};
  const std::vector<std::string> values{"a", "ab", "abc", all_bytes, std::string(100'000, 'x'), "\n"};
  for (std::size_t i = 0; i < keys.size(); ++i) CHECK(store->propose(keys[i], values[i]) == values[i]);
  for (std::size_t i = 0; i < keys.size(); ++i) {
    CHECK(open_store(location)->propose(keys[i], "later") == values[i]);
    CHECK(store->find(keys[i]) == values[i]);
  }
  std::vector<std::string> many(200, "none");
  many.back() = keys[1];
  const auto found = store->find_all(many);
  CHECK((found.size() == many.size() && !found.front() && found.back() == values[1]));
  for (int race = 0; race < 20; ++race) {
    std::vector<std::string> winners(4);
    {
      std::vector<std::jthread> threads;
      for (std::size_t i = 0; i < winners.size(); ++i)
        threads.emplace_back(
            [&, i] { winners[i] = store->propose(fmt::format("race/{}", race), std::to_string(i)); });
    }
    CHECK(std::set(winners.begin(), winners.end()).size() == 1);
  }
}

}  // namespace

TEST_CASE("a folder is a store that only its user can read") {
  const Folder folder;
  check_store(folder.path("run/members/"));

  struct stat status {};

  REQUIRE(stat(folder.path("run/members").c_str(), &status) == 0);
  CHECK((status.st_mode & 0777U) == 0700);
  for (const auto& file : std::filesystem::directory_iterator(folder.path("run/members")))
    CHECK(file.path().filename().string().starts_with("key-"));

  // A folder that is gone, as after a lost mount, must not look like one without keys.
  const auto store = open_store(folder.path("gone"));
  std::filesystem::remove(folder.path("gone"));
  CHECK_THROWS_AS(store->find("key"), SystemError);
  CHECK_THROWS_AS(store->propose("key", "value"), SystemError);
  CHECK_THROWS_AS(open_store(folder.write("file", "")), SystemError);
}

TEST_CASE("a writer of a folder store cannot make a process read another file, wait, or run out of memory") {
  const Folder folder;
  const auto store = open_store(folder.path(""));
  std::filesystem::create_symlink(folder.write("secret", "hunter2"), folder.path("key-link"));
  CHECK_THROWS_AS(store->find("link"), SystemError);
  REQUIRE(mkfifo(folder.path("key-fifo").c_str(), 0600) == 0);
  CHECK(store->find("fifo") == "");
  std::filesystem::resize_file(folder.write("key-huge", ""), std::uintmax_t{1} << 30U);
  CHECK_THROWS_WITH(store->find("huge"), ContainsSubstring("has more than 16777216 bytes"));
}

TEST_CASE("etcd is a store, also after a restart and behind a server that is down", "[slow][real-time]") {
  skip_unless(Etcd::is_installed(), "etcd is not installed");
  Etcd etcd;
  check_store(etcd.location("run/1"));
  CHECK_FALSE(open_store(etcd.location("run/2"))->find("1/entry/0"));
  const net::Socket closed = net::Socket::reserve({"127.0.0.1", 0}, true);
  const auto store = open_store(fmt::format("etcd://{},{}/run/1", closed.local().text(), etcd.address()));
  CHECK(store->find("1/entry/0") == "a");
  etcd.stop();
  CHECK_THROWS_WITH(store->find("1/entry/0"), ContainsSubstring("cannot use etcd at 127.0.0.1:"));
  etcd.start();
  CHECK(store->propose("1/entry/0", "other") == "a");
}

TEST_CASE("invalid locations of stores are refused") {
  for (const char* const location :
       {"", "etcd://", "etcd://host:1", "etcd://host:1/", "etcd://host/run", "redis://a:1/b"}) {
    INFO(location);
    CHECK_THROWS_AS(open_store(location), InvalidArgument);
  }
  for (const char* const location : {"etcds://root:hunter2@host:1", "redis://root:hunter2@host:1/run"})
    CHECK_THROWS_WITH(open_store(location), ContainsSubstring("://host:1") && !ContainsSubstring("hunter2"));
}
