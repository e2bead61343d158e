// The model of these tests is a number in each part. A snapshot sets it, and a record adds to it.
#include "membership/download.hpp"

#include <netinet/in.h>
#include <sys/socket.h>

#include <list>
#include <sstream>
#include <thread>

#include "base/random.hpp"
#include "membership/control_endpoint.hpp"
#include "support/catch.hpp"
#include "support/skip.hpp"

using namespace tutti;

namespace {

using membership::model_parts;

/// Returns bytes that depend on their position.
std::string padding_of(std::size_t size) {
  std::string bytes(size, '.');
  for (std::size_t i = 0; i < size; i += 61) bytes[i] = static_cast<char>(base::mix(i));
  return bytes;
}

struct Provider {
  explicit Provider(Seconds lifetime = Seconds(600))
      : endpoint("", {.host_timeout = lifetime}, net::Credentials::create({}),
                 base::Log(base::Level::error, "")) {}

  void send_snapshots(int value, std::size_t part_bytes = 100) {
    endpoint.uploads().send_snapshots([&](base::Range parts) {
      sent_parts += parts.size();
      return fmt::format("= {} {} {} ", value, parts.first, parts.last) +
             padding_of(parts.size() * part_bytes);
    });
  }

  void send_records(int change, std::uint64_t max_backlog = 1 << 30, std::size_t part_bytes = 0) {
    const auto record_of = [&](base::Range parts) {
      recorded_parts += parts.size();
      return fmt::format("+ {} {} {} ", change, parts.first, parts.last) +
             padding_of(parts.size() * part_bytes);
    };
    endpoint.uploads().send_records(record_of, max_backlog);
  }

  /// Returns this provider's sockets with getsockname(), and those of its readers with getpeername().
  std::vector<int> sockets(int (*get_name)(int, sockaddr*, socklen_t*)) {
    const std::uint16_t port = endpoint.addresses_of(endpoint.entry()).front().port;
    std::vector<int> found;
    for (int descriptor = 3; descriptor < 1024; ++descriptor) {
      sockaddr_in name{};
      socklen_t size = sizeof name;
      if (get_name(descriptor, reinterpret_cast<sockaddr*>(&name), &size) == 0 &&
          ntohs(name.sin_port) == port)
        found.push_back(descriptor);
    }
    return found;
  }

  /// Returns how many connections to this provider there were.
  int cut_connections() {
    int cuts = 0;
    for (const int each : sockets(getpeername)) cuts += shutdown(each, SHUT_RDWR) == 0 ? 1 : 0;
    return cuts;
  }

  void limit_rate(unsigned bytes_per_second) {
    for (const int each : sockets(getsockname))
      REQUIRE(setsockopt(each, SOL_SOCKET, SO_MAX_PACING_RATE, &bytes_per_second, sizeof bytes_per_second) ==
              0);
  }

  membership::ControlEndpoint endpoint;
  std::size_t sent_parts = 0;
  std::size_t recorded_parts = 0;
};

struct Follower {
  explicit Follower(Provider& provider, Seconds patience = Seconds(600))
      : download([this](const std::string& message) { receive(message); }, patience,
                 [this](const std::string& line) { lines += line; }) {
    add(provider);
  }

  void add(Provider& provider) {
    membership::ControlEndpoint& source = provider.endpoint;
    download.add_source(source.addresses_of(source.entry()), source.credentials());
  }

  void receive(const std::string& message) {
    std::istringstream words(message.substr(0, 50));
    char operation = 0;
    int value = 0;
    base::Range parts;
    words >> operation >> value >> parts.first >> parts.last;
    const bool is_intact =
        message.ends_with(padding_of(message.size() - static_cast<std::size_t>(words.tellg()) - 1));
    REQUIRE(is_intact);
    for (std::size_t part = parts.first; part < parts.last; ++part)
      model.at(part) = value + (operation == '+' ? model.at(part) : 0);
  }

  void advance() {
    REQUIRE(download.has_sources());
    download.advance(Seconds(0.001));
  }

  void await_request_at(Provider& provider) {
    while (!provider.endpoint.uploads().has_request()) advance();
  }

  /// Returns how many steps of the provider that has taken.
  int catch_up_with(Provider& provider) {
    int steps = 0;
    for (; !download.has_caught_up(); advance()) {
      if (!provider.endpoint.uploads().has_request()) continue;
      provider.send_snapshots(1);
      ++steps;
    }
    return steps;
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
    provider.send_snapshots(value, 800'000);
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
    providers.front().endpoint.uploads().invalidate();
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

TEST_CASE("a download does not wait for a thin uplink while a fast source is idle", "[slow]") {
  constexpr std::size_t part_bytes = 200'000;
  Provider slow;
  Provider fast;
  Follower follower(slow);
  follower.await_request_at(slow);
  slow.limit_rate(100'000);
  slow.send_snapshots(2, 20'000'000);
  follower.add(fast);
  const Seconds began = base::SteadyClock().now();
  for (; follower.parts_with(1) < model_parts - 1; follower.advance()) fast.send_snapshots(1, part_bytes);
  const Seconds time_of_fast = base::SteadyClock().now() - began;
  while (!fast.endpoint.uploads().has_request() && !follower.download.has_caught_up()) follower.advance();
  CHECK(follower.download.seconds_per_byte() < 2 * time_of_fast.count() / (model_parts * part_bytes));
  CHECK_FALSE(follower.download.wants_source(slow.endpoint.name()));
  follower.catch_up_with(fast);
  CHECK(follower.parts_with(1) == model_parts);
  follower.download.keep_sources([&](const std::string& name) { return name != fast.endpoint.name(); });
  CHECK(follower.download.wants_source(slow.endpoint.name()));
}

TEST_CASE("a download over a fast link takes three steps of its source") {
  skip_in_real_time();
  Provider provider;
  CHECK(Follower(provider).catch_up_with(provider) == 3);
}

TEST_CASE("a source does not get half of the model for one snapshot that may have been a burst") {
  Provider provider;
  Follower follower(provider);
  for (int step = 0; step < 2; ++step) {
    follower.await_request_at(provider);
    provider.send_snapshots(1, 76'000);
  }
  CHECK(provider.sent_parts <= 8);
}

TEST_CASE("a reader is not held back once the others wait for it") {
  Provider provider;
  Follower follower(provider, Seconds(30));
  follower.catch_up_with(provider);
  provider.endpoint.uploads().hold_back_slower_than(0);
  provider.send_records(1, 1 << 30, 200'000);
  while (follower.download.seconds_per_byte() == 0) {
    std::this_thread::sleep_for(Seconds(0.2));
    follower.download.advance(Seconds(0));  // reads less than a third of the record
  }
  follower.download.complete([] {});
  CHECK(follower.download.has_sources());
  CHECK(follower.parts_with(2) == model_parts);
}

TEST_CASE("readers share records, also if they have different parts") {
  constexpr std::size_t part_bytes = 1000;
  Provider provider;
  std::list<Follower> followers;
  for (int i = 0; i < 10; ++i) followers.emplace_back(provider).catch_up_with(provider);
  Follower beginner(provider);
  beginner.await_request_at(provider);
  provider.send_snapshots(1);
  for (int i = 0; i < 3; ++i) provider.send_records(1, 3 * model_parts * part_bytes, part_bytes);
  CHECK(provider.recorded_parts == 3 * model_parts);
  for (Follower& each : followers) {
    each.download.complete([] {});
    CHECK(each.parts_with(4) == model_parts);
  }
  while (beginner.parts_with(4) == 0) beginner.advance();
  CHECK(beginner.parts_with(0) == model_parts - 1);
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
  CHECK_FALSE(follower.download.wants_source(provider.endpoint.name()));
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
