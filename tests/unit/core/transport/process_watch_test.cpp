#include "transport/tcp/process_watch.hpp"

#include <fmt/ranges.h>

#include <algorithm>
#include <memory>
#include <set>
#include <vector>

#include "support/catch.hpp"
#include "unit/core/transport/group.hpp"

using namespace tutti;
using transport::eventually;
using transport::ProcessWatch;

namespace {

using Watches = std::vector<std::unique_ptr<ProcessWatch>>;

std::unique_ptr<ProcessWatch> watch_of(net::AddressBook book) {
  return std::make_unique<ProcessWatch>(std::make_shared<transport::Connector>(
      std::move(book), base::NetworkOptions{}, base::Log(base::Level::error, "test")));
}

/// Connects ranks that are threads of this process. Destroying one is like the end of its process.
Watches connect_watches(Rank size) {
  Watches all;
  for (net::AddressBook& book : transport::form_group(size)) all.push_back(watch_of(std::move(book)));
  for (const auto& watch : all) REQUIRE(watch->await_parent(Seconds(20)).empty());
  return all;
}

std::set<Rank> lost_for(const ProcessWatch& watch) {
  std::set<Rank> ranks;
  for (const transport::Loss& loss : watch.losses()) ranks.insert(loss.rank);
  return ranks;
}

bool do_all_learn(const Watches& all, const std::set<Rank>& lost) {
  return eventually([&] {
    return std::ranges::all_of(all, [&](const auto& watch) { return !watch || lost_for(*watch) == lost; });
  });
}

}  // namespace

TEST_CASE("all processes learn that one has ended, whichever it is") {
  for (Rank lost = 0; lost < 7; ++lost) {
    INFO("rank " << lost);
    Watches all = connect_watches(7);
    all[static_cast<std::size_t>(lost)].reset();
    CHECK(do_all_learn(all, {lost}));
    CHECK(all[lost == 0 ? 1 : 0]->describe_loss(lost, "X") == "the process of X has ended");
  }
}

TEST_CASE("all processes learn of several that end together, even of one whose only neighbor is among them",
          "[slow]") {
  for (const std::set<Rank>& lost : {std::set<Rank>{0, 1}, {6, 7}, {0, 4, 5, 6}}) {
    INFO(fmt::format("ranks {}", fmt::join(lost, ", ")));
    Watches all = connect_watches(8);
    // No rank has the time to report another one.
    std::vector<std::unique_lock<std::recursive_mutex>> frozen;
    for (const Rank rank : lost)
      frozen.emplace_back(all[static_cast<std::size_t>(rank)]->connector().mutex());
    for (const Rank rank : lost)
      all[static_cast<std::size_t>(rank)]->connector().set_client(net::Purpose::watch, nullptr);
    frozen.clear();
    for (const Rank rank : lost) all[static_cast<std::size_t>(rank)].reset();
    CHECK(do_all_learn(all, lost));
  }
}

TEST_CASE("a process that leaves is not reported, and the others stay connected without it") {
  for (const std::size_t leaving : {0, 2}) {
    INFO("rank " << leaving);
    Watches all = connect_watches(6);
    all[leaving]->leave();
    all[leaving].reset();
    all[5].reset();
    CHECK(do_all_learn(all, {5}));
  }
}

TEST_CASE("a process that cannot reach its parent says where it has tried", "[slow]") {
  std::vector<net::AddressBook> books = transport::form_group(2);
  const std::string address = books[0].listener.local().text();
  const auto watch = watch_of(std::move(books[1]));
  CHECK_THAT(watch->await_parent(Seconds(0.01)), ContainsSubstring("has not answered at " + address));
  books.clear();
  CHECK_THAT(watch->await_parent(Seconds(20)), ContainsSubstring(address + ": Connection refused"));
  CHECK_FALSE(watch->has_losses());
}
