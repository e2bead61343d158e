#include "collectives/shm/inbox.hpp"

#include <algorithm>
#include <cstdint>
#include <limits>
#include <memory>
#include <thread>
#include <vector>

#include "base/random.hpp"
#include "collectives/aligned_bytes.hpp"
#include "support/catch.hpp"

using namespace tutti;
using namespace tutti::collectives;

namespace {

/// An inbox of three ranks, with a ring of 16 KiB.
struct SmallInbox {
  static constexpr std::size_t buffer_bytes = 4096;

  SmallInbox() {
    std::fill_n(memory.data(), shm::Inbox::memory_bytes(buffer_bytes, 3), std::byte{0});
    shm::Inbox::initialize(state);
  }

  /// Appends all parts that have arrived to `bytes`.
  void take_all(std::vector<std::byte>& bytes) {
    while (const shm::Inbox::Cell* const part = inbox.peek()) {
      bytes.resize(bytes.size() + part->bytes);
      inbox.take(*part, bytes.data() + bytes.size() - part->bytes);
    }
  }

  shm::InboxState state{};
  AlignedBytes memory{shm::Inbox::memory_bytes(buffer_bytes, 3)};
  shm::Inbox inbox{state, memory.data(), buffer_bytes, 3};
};

}  // namespace

TEST_CASE("an inbox keeps the bytes in order, also where its counters wrap around") {
  const auto small = std::make_unique<SmallInbox>();
  for (shm::InboxPosition* const position :
       {&small->state.written, &small->state.known_taken, &small->state.taken}) {
    position->cells = std::numeric_limits<std::uint32_t>::max() - 20;
    position->bytes = std::numeric_limits<std::uint32_t>::max() - 65'535;
  }
  base::Random random(1);
  std::vector<std::byte> sent;
  std::vector<std::byte> received;
  for (int number = 0; number < 2000; ++number) {
    std::vector<std::byte> data(random.below(number % 200 < 100 ? 70 : number % 7 == 0 ? 40'000 : 900));
    std::ranges::generate(data, [&] { return static_cast<std::byte>(random()); });
    sent.insert(sent.end(), data.begin(), data.end());
    for (shm::Outgoing message{0, data}; !message.is_sent();) {
      if (small->inbox.put(1, message)) continue;
      REQUIRE(small->inbox.has_overflowed());
      small->take_all(received);
    }
  }
  small->take_all(received);
  CHECK(received == sent);
}

TEST_CASE("a sender that dies while it writes does not block an inbox", "[real-time]") {
  const bool has_published = GENERATE(false, true);
  const auto small = std::make_unique<SmallInbox>();
  const std::vector first(100, std::byte{1});
  const std::vector second(100, std::byte{2});
  std::jthread([&] {
    shm::Outgoing message{0, first};
    if (has_published) small->inbox.put(1, message);
    pthread_mutex_lock(&small->state.senders_mutex);
    small->state.written.cells = 0;
    small->state.written.bytes = 128;
  }).join();
  shm::Outgoing message{0, second};
  REQUIRE(small->inbox.put(2, message));
  std::vector<std::byte> received;
  small->take_all(received);
  CHECK(std::ranges::count(received, std::byte{1}) == (has_published ? 100 : 0));
  CHECK(std::ranges::count(received, std::byte{2}) == 100);
}
