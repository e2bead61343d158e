// Tests stores that another release of tutti has left behind.
#include <algorithm>
#include <cstdint>
#include <filesystem>
#include <fstream>
#include <iterator>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "base/settings.hpp"
#include "base/stored_format.hpp"
#include "membership/member.hpp"
#include "membership/status.hpp"
#include "net/handshake.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "tutti/membership.hpp"
#include "tutti/version.hpp"

using namespace tutti;

namespace {

using Replacements = std::vector<std::pair<std::string, std::string>>;
using RunState = membership::RunStatus::State;

/// Changes the contents of the values whose keys have this ending, and signs them as the given version of the
/// store does without a secret.
void rewrite_store(const std::string& store, const Replacements& replacements, int store_version = 3,
                   const std::string& ending = "") {
  for (const auto& file : std::filesystem::directory_iterator(store)) {
    std::string key = file.path().filename().string().substr(std::string("key-").size());
    if (!key.ends_with(ending)) continue;
    std::ranges::replace(key, '.', '/');
    std::ifstream stream(file.path());
    std::string content(std::istreambuf_iterator<char>(stream), {});
    content.erase(0, content.find('\n', content.find('\n') + 1) + 1);
    for (const auto& [before, after] : replacements) {
      if (const std::size_t at = content.find(before); at != std::string::npos)
        content.replace(at, before.size(), after);
    }
    const std::string header = fmt::format("tutti {}, TUTTI_SECRET_FILE not set\n", store_version);
    const std::uint64_t checksum = base::hash_string(fmt::format("{}\n{}\n{}", header, key, content));
    // A live process must not see half of a value.
    std::ofstream(store + ".next") << fmt::format("{}{:016x}\n{}", header, checksum, content);
    std::filesystem::rename(store + ".next", file.path());
  }
}

enum class Ending : std::uint8_t { complete, stopped, left, killed };

/// Leaves a run with this identity in the store, as another release with another protocol does. Returns the
/// ID of the run.
std::uint64_t leave_old_run(const std::string& store, Ending ending, const std::string& identity) {
  std::uint64_t run_id = 0;
  {
    Membership members(open_store(store), {.identity = identity});
    REQUIRE(members.next(7) != nullptr);
    run_id = membership::Member::of(members).run_id();
    if (ending == Ending::complete || ending == Ending::stopped)
      REQUIRE(members.end(ending == Ending::complete));
  }
  for (const auto& file : std::filesystem::directory_iterator(store)) {
    if (ending == Ending::killed && file.path().filename().string().starts_with("key-left"))
      std::filesystem::remove(file.path());
  }
  rewrite_store(store, {{std::string(net::protocol_name), "TUTTI/01"},
                        {fmt::format("tutti version {}", version), "tutti version 0.4.1"}});
  return run_id;
}

membership::RunStatus status_of_store(const std::string& store) {
  return membership::read_status(open_store(store), base::NetworkOptions::from_environment(), Seconds(60))
      .value();
}

}  // namespace

TEST_CASE("an unfinished run of another release is continued, even with other defaults and more options") {
  const Ending ending = GENERATE(Ending::stopped, Ending::left, Ending::killed);
  const Folder folder;
  const std::string store = folder.path("store");
  const std::uint64_t run_id = leave_old_run(store, ending, "decay 1\n");
  const membership::RunStatus old = status_of_store(store);
  CHECK_THAT(old.decision.identity, ContainsSubstring("TUTTI/01") && ContainsSubstring("0.4.1"));
  CHECK((old.state == RunState::stopped && old.step == 7));

  // The first worker has no checkpoint. With a new ID, the run would refuse those that have one.
  Membership members(open_store(store), {.identity = "decay 2\nclip off\n", .host_timeout = 1});
  REQUIRE(members.next(0) != nullptr);
  CHECK(membership::Member::of(members).run_id() == run_id);
  CHECK(members.end());
  CHECK(status_of_store(store).state == RunState::complete);
}

TEST_CASE("a complete run of another release is not repeated, and makes way for another run") {
  const Folder folder;
  const std::string store = folder.path("store");
  const std::uint64_t run_id = leave_old_run(store, Ending::complete, "decay 1\n");
  CHECK(status_of_store(store).state == RunState::complete);
  for (const char* const identity : {"decay 1\n", "clip off\ndecay 1\n"}) {
    Membership late(open_store(store), {.identity = identity});
    CHECK((late.next(0) == nullptr && late.is_complete()));
  }
  Membership other(open_store(store), {.identity = "decay 2\n"});
  REQUIRE(other.next(0) != nullptr);
  CHECK(membership::Member::of(other).run_id() != run_id);
}

TEST_CASE("a live run of another release is refused") {
  const Folder folder;
  const std::string store = folder.path("store");
  Membership live(open_store(store));
  REQUIRE(live.next(0) != nullptr);
  rewrite_store(store, {{fmt::format("tutti version {}", version), "tutti version 0.4.1"}}, 3, "decision");
  CHECK_THROWS_WITH(Membership(open_store(store)).next(0),
                    ContainsSubstring("but the run has tutti version 0.4.1"));
}

TEST_CASE("a store of a newer format is refused and left alone, also if it began in this format") {
  const std::string ending = GENERATE("", "2.decision");
  const Folder folder;
  const std::string store = folder.path("store");
  leave_old_run(store, Ending::stopped, "");
  rewrite_store(store, {}, 4, ending);
  const auto count_keys = [&] { return std::distance(std::filesystem::directory_iterator(store), {}); };
  const auto keys = count_keys();
  CHECK_THROWS_AS(status_of_store(store), base::NewerFormat);
  CHECK_THROWS_WITH(Membership(open_store(store)).next(0),
                    ContainsSubstring("newer release") && ContainsSubstring("version 4 of the format"));
  CHECK(count_keys() == keys);
}
