// The model of these tests is a number in each part. A snapshot sets it, and a record adds to it.
#include "membership/download.hpp"

#include <netinet/in.h>
#include <sys/socket.h>

#include <list>
#include <sstream>

#include "base/random.hpp"
#include "membership/presence.hpp"
#include "support/catch.hpp"

using namespace tutti;

namespace {

using membership::model_parts;

struct Provider {
  explicit Provider(Seconds lifetime = Seconds(600))
      : presence("", {.host_timeout = lifetime}, base::Log(base::Level::error, "")) {}

  void send_snapshots(int value, std::size_t part_bytes = 100) {
    presence.uploads().send_snapshots([&](base::Range parts) {
      sent_parts += parts.size();
      return fmt::format("= {} {} {} ", value, parts.first, parts.last) +
             std::string(parts.size() * part_bytes, '.');
    });
  }

  void send_records(int change, std::uint64_t max_backlog = 1 << 30) {
    presence.uploads().send_records(
        [&](base::Range parts) { return fmt::format("+ {} {} {} ", change, parts.first, parts.last); },
        max_backlog);
  }

  /// Returns how many connections to this provider there were.
  int cut_connections() {
    const std::uint16_t port = presence.addresses_of(presence.entry()).front().port;
    int cuts = 0;
    for (int descriptor = 3; descriptor < 1024; ++descriptor) {
      sockaddr_in peer{};
      socklen_t size = sizeof peer;
      if (getpeername(descriptor, reinterpret_cast<sockaddr*>(&peer), &size) == 0 &&
          ntohs(peer.sin_port) == port)
        cuts += shutdown(descriptor, SHUT_RDWR) == 0 ? 1 : 0;
    }
    return cuts;
  }

  membership::Presence presence;
  std::size_t sent_parts = 0;
};

struct Follower {
  explicit Follower(Provider& provider, Seconds patience = Seconds(600))
      : download([this](const std::string& message) { receive(message); }, patience,
                 [this](const std::string& line) { lines += line; }) {
    add(provider);
  }

  void add(Provider& provider) {
    membership::Presence& source = provider.presence;
    download.add_source(source.addresses_of(source.entry()), source.credentials());
  }

  void receive(const std::string& message) {
    std::istringstream words(message.substr(0, 50));
    char operation = 0;
    int value = 0;
    base::Range parts;
    words >> operation >> value >> parts.first >> parts.last;
    REQUIRE(message.find_first_not_of('.', static_cast<std::size_t>(words.tellg()) + 1) == std::string::npos);
    for (std::size_t part = parts.first; part < parts.last; ++part)
      model.at(part) = value + (operation == '+' ? model.at(part) : 0);
  }

  void advance() {
    REQUIRE(download.has_sources());
    download.advance(Seconds(0.001));
  }

  void await_request_at(Provider& provider) {
    while (!provider.presence.uploads().has_request()) advance();
  }

  std::size_t parts_with(int value) const {
    return static_cast<std::size_t>(std::ranges::count(model, value));
  }

  std::vector<int> model = std::vector<int>(model_parts);
  std::string lines;
  membership::Download download;
};

}  // namespace

TEST_CASE("a download goes on where a broken connection has left it") {
  Provider provider;
  Follower follower(provider);
  int value = 1;
  int cuts = 0;
  for (; provider.sent_parts < model_parts; ++value) {
    follower.await_request_at(provider);  // so the last snapshot has begun to arrive
    if (cuts < 5) cuts += provider.cut_connections();
    provider.send_snapshots(value, 400'000);
    provider.send_records(1);
  }
  while (!follower.download.has_caught_up()) follower.advance();
  CHECK(cuts > 0);
  CHECK(provider.sent_parts == model_parts);
  CHECK(follower.parts_with(value) == model_parts);
}

TEST_CASE("a download from several sources repeats only the parts that are lost or outdated") {
  const int seed = GENERATE(range(0, 12));
  CAPTURE(seed);
  base::Random random(static_cast<std::uint64_t>(seed));
  std::list<Provider> providers(static_cast<std::size_t>(2 + seed % 3));
  Follower follower(providers.front());
  std::for_each(++providers.begin(), providers.end(), [&](Provider& each) { follower.add(each); });
  const auto sent_parts = [&] {
    std::size_t count = 0;
    for (const Provider& each : providers) count += each.sent_parts;
    return count;
  };
  int value = 1;
  const auto take_step = [&] {
    follower.advance();
    for (Provider& each : providers) {
      if (random.unit() < 0.5) each.send_snapshots(value);
      each.send_records(1);
    }
    ++value;
  };
  while (std::cmp_less(sent_parts(), 9 + 5 * seed)) take_step();
  if (seed % 2 == 0) {
    providers.pop_front();
  } else {
    value += 1000;
    providers.front().presence.uploads().invalidate();
    providers.front().sent_parts = 0;
    std::for_each(++providers.begin(), providers.end(), [](Provider& each) { each.send_records(1000); });
  }
  while (sent_parts() < model_parts || !follower.download.has_caught_up()) take_step();
  follower.download.complete([] {});
  CHECK(follower.parts_with(value) == model_parts);
  CHECK(sent_parts() == model_parts);
}

TEST_CASE("a slow source provides only one part") {
  Provider slow;
  Provider fast;
  Follower follower(slow);
  follower.add(fast);
  for (; fast.sent_parts < model_parts - 1; follower.advance()) fast.send_snapshots(1);
  for (; !follower.download.has_caught_up(); follower.advance()) slow.send_snapshots(1);
  CHECK(slow.sent_parts == 1);
  CHECK(follower.parts_with(1) == model_parts);
}

TEST_CASE("a source holds snapshots of one model at most, unless their readers have frozen") {
  const bool are_frozen = GENERATE(false, true);
  Provider provider(Seconds(are_frozen ? 2 : 600));
  std::list<Follower> followers;
  // Each of them asks for one part, and does not read it.
  for (std::size_t i = 0; i < model_parts; ++i) {
    followers.emplace_back(provider).await_request_at(provider);
    provider.send_snapshots(1);
  }
  Follower last(provider);
  if (!are_frozen) {
    last.download.advance(Seconds(0.05));
    provider.send_snapshots(1);
    CHECK(provider.sent_parts == model_parts);
    followers.clear();
  }
  for (; !last.download.has_caught_up(); last.advance()) provider.send_snapshots(1);
  CHECK(last.parts_with(1) == model_parts);
}

TEST_CASE("a source drops a reader that is too far behind") {
  Provider provider;
  Follower follower(provider);
  follower.await_request_at(provider);
  provider.send_snapshots(1);
  while (follower.parts_with(1) == 0) follower.advance();
  for (int i = 0; i < 100; ++i) provider.send_records(1, 500);
  while (follower.download.has_sources() && follower.parts_with(101) == 0) follower.advance();
  CHECK_FALSE(follower.download.has_sources());
  CHECK_FALSE(follower.download.wants_source(provider.presence.name()));
}

TEST_CASE("a download waits for a busy source, and reports its progress", "[slow]") {
  const Seconds patience(0.25);
  Provider provider;
  Follower follower(provider, patience);
  follower.await_request_at(provider);
  for (int turn = 0; follower.download.has_sources() && (turn < 16 || follower.lines.empty()); ++turn)
    follower.download.advance(patience / 2);
  for (; !follower.download.has_caught_up(); follower.advance()) provider.send_snapshots(1, 32 << 10);
  CHECK(follower.parts_with(1) == model_parts);
  CHECK_THAT(follower.lines, ContainsSubstring("is busy") && ContainsSubstring("of 2.0 MiB"));
}
