#include "transport/emulated_link.hpp"

#include <vector>

#include "support/catch.hpp"
#include "support/faulty.hpp"
#include "support/loopback.hpp"
#include "tutti/error.hpp"

using namespace tutti;
using namespace tutti::transport;

namespace {

/// A clock that advances only when the test sets it.
class ManualClock final : public base::Clock {
 public:
  Seconds now() const override { return now_; }

  void set(double seconds) { now_ = Seconds(seconds); }

 private:
  Seconds now_{100};
};

/// Two ranks with an emulated link each. Messages are sent from the first to the second.
class Pair {
 public:
  explicit Pair(const char* shape) {
    auto group = make_loopback(2, Protocol::eager);
    for (auto& endpoint : group.endpoints)
      ranks_.push_back(make_emulated_link(std::move(endpoint), base::parse_link(shape, "link"), clock_));
    hub_ = group.hub;
  }

  void send(std::size_t bytes, double at) {
    clock_->set(100 + at);
    const Tag tag{.sequence = count_ / 64, .segment = count_ % 64};
    ++count_;
    sent_.push_back(ranks_[0]->send(1, tag, nullptr, buffer_.data(), bytes));
    received_.push_back(ranks_[1]->receive(0, tag, nullptr, target_.data(), bytes));
  }

  /// Returns the number of messages that have arrived at this time.
  std::size_t arrived(double at) {
    clock_->set(100 + at);
    std::erase_if(sent_, [&](RequestId ticket) { return ranks_[0]->test(ticket); });
    std::erase_if(received_, [&](RequestId ticket) { return ranks_[1]->test(ticket); });
    CHECK(sent_.size() == received_.size());
    return count_ - received_.size();
  }

  Transport& operator[](std::size_t rank) { return *ranks_[rank]; }

 private:
  std::shared_ptr<ManualClock> clock_ = std::make_shared<ManualClock>();
  std::shared_ptr<LoopbackHub> hub_;
  std::vector<std::unique_ptr<Transport>> ranks_;
  std::vector<std::byte> buffer_ = std::vector<std::byte>(1 << 20);
  std::vector<std::byte> target_ = std::vector<std::byte>(1 << 20);
  std::vector<RequestId> sent_;
  std::vector<RequestId> received_;
  std::uint32_t count_ = 0;
};

}  // namespace

TEST_CASE("the bytes on the wire include the headers of all packets") {
  CHECK(bytes_on_wire(0) == 66);
  CHECK(bytes_on_wire(1) == 67);
  CHECK(bytes_on_wire(1448) == 1514);
  CHECK(bytes_on_wire(1449) == 1581);
  CHECK(bytes_on_wire(1448 * 1000) == 1514000);
}

TEST_CASE("messages are sent one after the other at the rate of the link, and arrive after its delay") {
  Pair pair("12112kbit,5ms");  // 1514 bytes in a millisecond
  pair.send(1448, 0);
  pair.send(2 * 1448, 0);
  CHECK(pair.arrived(0.0059) == 0);
  CHECK(pair.arrived(0.0061) == 1);
  CHECK(pair.arrived(0.0079) == 1);
  CHECK(pair.arrived(0.0081) == 2);
  pair.send(1448, 1.0);  // without `burst`, a pause does not allow a faster start
  CHECK(pair.arrived(1.0059) == 2);
  CHECK(pair.arrived(1.0061) == 3);
}

TEST_CASE("after a pause, messages of up to `burst` bytes are sent at once") {
  Pair pair("12112kbit,burst=3028");
  for (int i = 0; i < 4; ++i) pair.send(1448, 0);
  CHECK(pair.arrived(0.0001) == 2);
  CHECK(pair.arrived(0.0009) == 2);
  CHECK(pair.arrived(0.0011) == 3);
  CHECK(pair.arrived(0.0021) == 4);
  for (int i = 0; i < 4; ++i) pair.send(1448, 0.0031);  // one millisecond allows one packet
  CHECK(pair.arrived(0.0032) == 5);
}

TEST_CASE("jitter is limited, depends on the seed, and never reorders messages") {
  const auto arrivals = [](const char* shape) {
    Pair pair(shape);
    std::vector<int> at;
    for (std::uint32_t i = 0; i < 20; ++i) {
      pair.send(1, i);
      int tick = 1;
      while (pair.arrived(i + tick * 1e-4) != i + 1) ++tick;
      at.push_back(tick);
    }
    return at;
  };
  const auto first = arrivals("1gbit,1ms,jitter=2ms,seed=7");
  CHECK(*std::ranges::min_element(first) >= 10);
  CHECK(*std::ranges::max_element(first) <= 31);
  CHECK(*std::ranges::max_element(first) - *std::ranges::min_element(first) >= 10);
  CHECK(arrivals("1gbit,1ms,jitter=2ms,seed=7") == first);
  CHECK(arrivals("1gbit,1ms,jitter=2ms,seed=8") != first);
  Pair pair("1gbit,jitter=5ms");
  std::size_t before = 0;
  for (int i = 0; i < 20; ++i) pair.send(1, 0);
  for (int tick = 0; tick <= 60; ++tick) {  // arrived() checks the order of messages each time
    const std::size_t now = pair.arrived(tick * 1e-4);
    CHECK(now >= before);
    before = now;
  }
  CHECK(before == 20);
}

TEST_CASE("communicators of a rank share its link, and messages to itself do not use it") {
  auto group = make_loopback(1, Protocol::eager);
  const auto clock = std::make_shared<ManualClock>();
  const auto alone =
      make_emulated_link(std::move(group.endpoints[0]), base::parse_link("1kbit,1s", "link"), clock);
  int value = 7;
  int received = 0;
  const RequestId send = alone->send(0, {}, nullptr, &value, 4);
  const RequestId receive = alone->receive(0, {}, nullptr, &received, 4);
  CHECK(alone->test(receive));
  CHECK(alone->test(send));
  CHECK(received == 7);
  CHECK(alone->traffic().bytes == 4);
  CHECK(alone->mpi_collectives() == nullptr);
}

TEST_CASE("a cancelled message is not sent, and an error of the transport is reported") {
  Pair pair("12112kbit");
  std::vector<std::byte> data(2896);
  const RequestId first = pair[0].send(1, {}, nullptr, data.data(), 1448);
  CHECK(pair[0].cancel(first));  // its buffer can be reused
  pair.send(1448, 0);            // uses the same tag, and arrives as the first message
  CHECK(pair.arrived(0.0021) == 1);

  auto group = make_loopback(2, Protocol::eager);
  const auto clock = std::make_shared<ManualClock>();
  auto faulty = make_faulty(std::move(group.endpoints[0]), {.fail_at = 1});
  const auto emulated = make_emulated_link(std::move(faulty), base::parse_link("1mbit", "link"), clock);
  const RequestId lost = emulated->send(1, {}, nullptr, data.data(), 4);
  const RequestId unharmed = emulated->send(1, {}, nullptr, data.data(), 4);
  CHECK_FALSE(emulated->test(lost));
  clock->set(101);
  CHECK(emulated->test(unharmed));  // although this test releases both
  CHECK_THROWS_AS(emulated->test(lost), PeerLostError);
  CHECK(emulated->cancel(lost));
}
