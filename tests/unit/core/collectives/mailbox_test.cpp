// Tests point-to-point messages between ranks that share memory.
#include <algorithm>
#include <array>
#include <atomic>
#include <cstdint>
#include <functional>
#include <numeric>
#include <optional>
#include <span>
#include <string>
#include <thread>
#include <vector>

#include "base/error.hpp"
#include "collectives/communicator/state.hpp"
#include "support/catch.hpp"
#include "support/local.hpp"
#include "unit/core/session/exchanges.hpp"

using namespace tutti;

namespace {

/// Far more than an inbox of these tests holds.
constexpr std::size_t long_count = 50'000;

std::vector<int> numbers(std::size_t count, int first) {
  std::vector<int> values(count);
  std::iota(values.begin(), values.end(), first);
  return values;
}

LocalOptions with_small_inboxes(bool has_thread = false) {
  LocalOptions options{.shared_memory = true, .background_thread = has_thread};
  options.core.shm_chunk_bytes = 4096;
  options.core.timeout = Seconds(120);
  return options;
}

/// Runs `body` with and without a background thread.
void run_with_inboxes(Rank ranks, const std::function<void(Communicator&)>& body) {
  for (const bool has_thread : {false, true}) run_local(ranks, with_small_inboxes(has_thread), body);
}

void receive_numbers(Communicator& group, std::size_t count, int first, std::optional<Rank> from) {
  std::vector<int> data(count);
  group.receive(data, from);
  base::require(data == numbers(count, first), "the {} numbers from {} on are wrong", count, first);
}

/// Fills the receiver's inbox with more of a message, as a sender that stops in the middle of it does.
void put_some(Communicator& group, collectives::shm::Outgoing& message, Rank to) {
  const collectives::CommunicatorState& state = collectives::state_of(group);
  const base::Lock lock(state.runtime().progress->lock());
  collectives::shm::Inbox& inbox = state.shm_group()->inbox(to);
  inbox.prepare();
  while (!message.is_sent() && inbox.put(group.rank(), message)) continue;
}

/// Leaves the start of a message in the receiver's inbox, and returns its unsent end.
collectives::shm::Outgoing begin_message(Communicator& group, const std::vector<int>& data, Rank to) {
  collectives::shm::Outgoing message{0, std::as_bytes(std::span(data))};
  put_some(group, message, to);
  base::require(!message.is_sent(), "the whole message has fitted into the inbox");
  return message;
}

void await_flag(const std::atomic<bool>& flag) {
  while (!flag) std::this_thread::sleep_for(Seconds(1e-3));
}

}  // namespace

TEST_CASE("messages within a node bypass the transport, and count as traffic") {
  for (const std::vector<std::int32_t>& nodes : {std::vector{0, 0, 0, 0}, {0, 1, 0, 1}, {0, 0, 0, 1}}) {
    LocalOptions options = with_small_inboxes(/*has_thread=*/true);
    options.nodes = nodes;
    run_local(4, options, [&](Communicator& group) {
      transport::Transport& transport = collectives::state_of(group).transport();
      for (Rank distance = 1; distance < 4; ++distance) {
        const Rank to = (group.rank() + distance) % 4;
        const std::uint64_t before = group.traffic().bytes;
        const std::uint64_t in_transport = transport.traffic().bytes;
        Work sent = group.send_async(numbers(1000, to), to);
        receive_numbers(group, 1000, group.rank(), (group.rank() + 4 - distance) % 4);
        sent.wait();
        base::require(group.traffic().bytes - before == 4000, "the message was not counted");
        base::require((transport.traffic().bytes - in_transport < 4000) ==
                          (group.node_of(to) == group.node_of(group.rank())),
                      "the message to rank {} took the wrong way", to);
      }
      group.barrier();
      const std::string wrong = wrong_exchange(group);
      base::require(wrong.empty(), "{}", wrong);
    });
  }
}

TEST_CASE("all ranks can send to each other before any of them receives") {
  for (const Rank ranks : {2, 5}) {
    run_with_inboxes(ranks, [](Communicator& group) {
      for (const std::size_t count :
           {std::size_t{0}, std::size_t{8}, std::size_t{9}, std::size_t{1025}, long_count}) {
        const int messages = count == long_count ? 2 : 100;
        for (int number = 0; number < messages; ++number) {
          for (Rank to = 0; to < group.size(); ++to)
            group.send(numbers(count, 1000 * group.rank() + number), to);
        }
        if (count % 2 == 0) group.barrier();
        for (Rank from = 0; from < group.size(); ++from) {
          for (int number = 0; number < messages; ++number)
            receive_numbers(group, count, 1000 * from + number, from);
        }
      }
    });
  }
}

TEST_CASE("a full inbox is emptied while its owner waits for anything else") {
  const std::vector<std::function<void(Communicator&)>> waits{
      [](Communicator& other) { other.barrier(); }, [](Communicator& other) { other.barrier_async().wait(); },
      [](Communicator& other) { other.allreduce({}, Op::sum, {.algorithm = "p2p"}); },
      [](Communicator& other) { other.rank() == 0 ? other.send({}, 1) : other.receive({}, 0); }};
  run_with_inboxes(2, [&](Communicator& group) {
    Communicator other = group.split(0);
    for (const auto& wait : waits) {
      if (group.rank() == 0) group.send(numbers(long_count, 1), 1);
      wait(other);
      if (group.rank() == 1) receive_numbers(group, long_count, 1, 0);
    }
  });
}

TEST_CASE("a receive that ends in the middle of a message leaves all of it to the next") {
  const bool times_out = GENERATE(false, true);
  std::atomic<bool> has_begun = false;
  std::atomic<bool> has_given_up = false;
  run_local(2, with_small_inboxes(), [&](Communicator& group) {
    std::vector<int> data = numbers(long_count, group.rank() == 0 ? 1 : -100'000);
    if (group.rank() == 0) {
      auto message = begin_message(group, data, 1);
      has_begun = true;
      await_flag(has_given_up);
      for (; !message.is_sent(); std::this_thread::sleep_for(Seconds(1e-3))) put_some(group, message, 1);
      return;
    }
    await_flag(has_begun);
    if (times_out)
      CHECK_THROWS_AS(group.receive(data, 0, 0, {.timeout = 0.01}), TimeoutError);
    else
      CHECK_FALSE(group.receive_async(data, 0).test());
    CHECK(data.front() == 1);
    std::ranges::fill(data, 0);
    has_given_up = true;
    receive_numbers(group, long_count, 1, 0);
  });
}

TEST_CASE("sends complete in order while their receiver waits outside tutti") {
  for (const bool has_thread : {false, true}) {
    std::array<std::atomic<bool>, 4> has_sent{};
    run_local(2, with_small_inboxes(has_thread), [&](Communicator& group) {
      for (std::size_t round = 0; round < has_sent.size(); ++round) {
        const auto count_of = [&](int number) {
          return round % 2 == 0 ? 1 : number % 3 == 0 ? 0 : std::size_t{3000};
        };
        if (group.rank() == 1) await_flag(has_sent.at(round));
        for (int number = 0; number < 200; ++number) {
          if (group.rank() == 1) receive_numbers(group, count_of(number), number, 0);
          if (group.rank() == 0) group.send(numbers(count_of(number), number), 1);
          if (group.rank() == 0 && number == 150) has_sent.at(round) = true;
        }
        group.barrier();
      }
    });
  }
}

TEST_CASE("an asynchronous send arrives while its sender waits outside tutti") {
  for (const bool has_thread : {false, true}) {
    std::atomic<bool> has_received = false;
    run_local(4, with_small_inboxes(has_thread), [&](Communicator& group) {
      std::vector<Work> works;
      for (int number = 0; number < 100; ++number) {
        const std::size_t count = number % 25 == 24 ? long_count : 1;
        if (group.rank() != 0) works.push_back(group.send_async(numbers(count, number), 0));
        for (Rank from = 1; group.rank() == 0 && from < 4; ++from)
          receive_numbers(group, count, number, from);
      }
      if (group.rank() == 0) has_received = true;
      await_flag(has_received);
      for (Work& work : works) work.wait();
    });
  }
}

TEST_CASE("assigning a new receive into the same buffer to a handle loses no message") {
  for (const std::size_t count : {std::size_t{1}, std::size_t{1000}}) {
    run_with_inboxes(2, [&](Communicator& group) {
      std::vector<int> data(count);
      Work work = group.rank() == 1 ? group.receive_async(data, 0) : Work();
      group.barrier();
      for (int number = 1; number <= 2 && group.rank() == 0; ++number) group.send(numbers(count, number), 1);
      group.barrier();
      if (group.rank() == 0) return;
      work = group.receive_async(data, 0);
      work.wait();
      base::require(data == numbers(count, 2), "the second receive has another message");
      receive_numbers(group, count, 1, 0);
    });
  }
}

TEST_CASE(
    "released receives give their messages back, whichever later receives have overlapped their buffers") {
  constexpr std::size_t count = 100;
  const std::size_t shift = GENERATE(0U, 1U, 99U, 150U);
  const bool blocks = GENERATE(false, true);
  run_with_inboxes(2, [&](Communicator& group) {
    std::vector<int> memory(5 * count);
    const auto buffer = [&](std::size_t first) { return std::span(memory).subspan(first, count); };
    std::vector<Work> older;
    for (std::size_t i = 0; i < 3 && group.rank() == 1; ++i)
      older.push_back(group.receive_async(buffer(i * count), 0));
    group.barrier();
    for (int number = 0; number < 6 && group.rank() == 0; ++number)
      group.send(numbers(count, 1000 * number), 1);
    group.barrier();
    if (group.rank() == 0) return;
    for (std::size_t i = 0; i < 3; ++i) {
      const std::span<int> later = buffer(i * count + shift);
      blocks ? group.receive(later, 0) : group.receive_async(later, 0).wait();
      base::require(std::ranges::equal(later, numbers(count, 1000 * static_cast<int>(3 + i))),
                    "a later receive is wrong");
    }
    older.clear();
    for (int number = 0; number < 3; ++number) receive_numbers(group, count, 1000 * number, 0);
  });
}

TEST_CASE("receives that find their messages in the inbox give them back in the order of arrival") {
  const std::size_t count = GENERATE(0U, 1U, 500U);
  const std::size_t stride = GENERATE(0U, 500U);
  run_with_inboxes(2, [&](Communicator& group) {
    for (int number = 0; number < 4 && group.rank() == 0; ++number) group.send(numbers(count, number), 1);
    group.barrier();
    if (group.rank() == 0) return;
    std::vector<int> memory(1500);
    std::vector<Work> receives;
    for (std::size_t i = 0; i < 3; ++i)
      receives.push_back(group.receive_async(std::span(memory).subspan(i * stride, count), 0));
    for (const std::size_t i : {1U, 2U, 0U}) receives[i] = {};
    for (int number = 0; number < 4; ++number) receive_numbers(group, count, number, 0);
  });
}

TEST_CASE("a buffer of several receives has the message of the one that was awaited last") {
  run_with_inboxes(2, [](Communicator& group) {
    std::vector<int> data(long_count);
    std::vector<Work> receives;
    for (int i = 0; i < 3 && group.rank() == 1; ++i) receives.push_back(group.receive_async(data, 0));
    for (int number = 0; number < 3 && group.rank() == 0; ++number)
      group.send(numbers(long_count, number), 1);
    group.barrier();
    for (std::size_t i = 0; i < receives.size(); ++i) {
      receives[i].wait();
      base::require(data == numbers(long_count, static_cast<int>(i)), "receive {} has another message", i);
    }
  });
}

TEST_CASE("a thread may wait for a receive while its communicator is destroyed") {
  run_with_inboxes(2, [](Communicator& world) {
    std::optional<Communicator> group = world.split(0);
    int value = 0;
    Work work = world.rank() == 1 ? group->receive_async(value, 0) : Work();
    std::jthread waiter([&] { work.wait(); });
    std::this_thread::sleep_for(Seconds(0.02));
    if (world.rank() == 0) group->send(7, 1);
    group.reset();
    waiter.join();
    base::require(value == 7 * world.rank(), "the message is missing");
  });
}

TEST_CASE("a blocking send that times out frees its buffer, and arrives while its sender is outside tutti") {
  const bool has_thread = GENERATE(false, true);
  std::atomic<bool> has_timed_out = false;
  std::atomic<bool> has_received = false;
  run_local(2, with_small_inboxes(has_thread), [&](Communicator& group) {
    if (group.rank() == 1) {
      await_flag(has_timed_out);
      receive_numbers(group, long_count, 1, 0);
      has_received = true;
      return receive_numbers(group, 3, 2, 0);
    }
    std::vector<int> data = numbers(long_count, 1);
    CHECK_THROWS_WITH(group.send(data, 1, 0, 0.01), ContainsSubstring("stays queued"));
    std::ranges::fill(data, 0);
    has_timed_out = true;
    await_flag(has_received);
    group.send(numbers(3, 2), 1);
  });
}

TEST_CASE("a message that its sender has given up is neither received nor joined to the next") {
  const bool is_as_long_as_the_rest = GENERATE(false, true);
  std::atomic<std::size_t> count = 0;
  std::atomic<bool> has_sent = false;
  run_local(2, with_small_inboxes(), [&](Communicator& group) {
    if (group.rank() == 0) {
      const std::size_t rest = begin_message(group, numbers(long_count, 1), 1).rest.size() / sizeof(int);
      count = is_as_long_as_the_rest ? rest : long_count;
      Work send = group.send_async(numbers(count, 2), 1);
      has_sent = true;
      return send.wait();
    }
    await_flag(has_sent);
    receive_numbers(group, count, 2, 0);
  });
}

TEST_CASE("one handle and one buffer can poll two communicators") {
  run_with_inboxes(2, [](Communicator& world) {
    Communicator other = world.split(0);
    if (world.rank() == 0) world.send(numbers(4, 1), 1);
    if (world.rank() == 0) other.send(numbers(4, 2), 1);
    world.barrier();
    if (world.rank() == 0) return;
    std::vector<int> data(4);
    Work work = world.receive_async(data, 0);
    work = other.receive_async(data, 0);
    work.wait();
    base::require(data == numbers(4, 2), "the second receive has another message");
    receive_numbers(world, 4, 1, 0);
  });
}

TEST_CASE("waiting for an older receive does not spoil the message of a later one in the same buffer") {
  run_with_inboxes(2, [](Communicator& group) {
    for (int number = 0; number < 3 && group.rank() == 0; ++number) group.send(numbers(4, number), 1);
    group.barrier();
    if (group.rank() == 0) return;
    std::vector<int> data(4);
    Work first = group.receive_async(data, 0);
    group.receive_async(data, 0).wait();
    Work third = group.receive_async(data, 0);
    first.wait();
    base::require(data == numbers(4, 0), "the first receive has another message");
    third.wait();
    base::require(data == numbers(4, 2), "the third receive has another message");
  });
}

TEST_CASE("a sender that stalls in the middle of a message does not hold up a receive from any rank") {
  std::atomic<bool> has_received = false;
  run_local(3, with_small_inboxes(), [&](Communicator& group) {
    std::vector<int> data = numbers(long_count, group.rank());
    Work receive = group.rank() == 2 ? group.receive_async(data, {}) : Work();
    auto message = group.rank() == 0 ? begin_message(group, data, 2) : collectives::shm::Outgoing();
    group.barrier();
    if (group.rank() == 1) return group.send(data, 2);
    if (group.rank() == 0) {
      await_flag(has_received);
      for (; !message.is_sent(); std::this_thread::sleep_for(Seconds(1e-3))) put_some(group, message, 2);
      return;
    }
    receive.wait();
    base::require(data == numbers(long_count, 1), "the complete message was not the first");
    has_received = true;
    receive_numbers(group, long_count, 0, std::nullopt);
  });
}

TEST_CASE("half a message from a rank that has gone does not hold up a receive from any rank") {
  std::atomic<int> waiting = 0;
  std::atomic<bool> has_gone = false;
  LocalOptions options = with_small_inboxes();
  options.core.log_level = "error";
  run_local(3, options, [&](Communicator& world) {
    Communicator group = world.split(0);
    if (group.rank() != 0) ++waiting;
    if (group.rank() == 0) {
      while (waiting < 2) std::this_thread::sleep_for(Seconds(1e-3));
      begin_message(group, numbers(long_count, 1), 2);
      group.set_timeout(1e-6);
      { const Communicator ended = std::move(group); }
      has_gone = true;
      return;
    }
    await_flag(has_gone);
    if (group.rank() == 1) return group.send(numbers(long_count, 2), 2);
    receive_numbers(group, long_count, 2, std::nullopt);
    CHECK_THROWS_AS(receive_numbers(group, long_count, 1, 0), PeerLostError);
  });
}

TEST_CASE("between nodes, long messages survive receives and sends that give up in the middle",
          "[real-time]") {
  constexpr std::size_t count = 3'000'001;
  const std::vector<std::int32_t> nodes = GENERATE(std::vector<std::int32_t>(), std::vector{0, 1});
  run_local(2, {.tcp = true, .nodes = nodes}, [&](Communicator& group) {
    for (int number = 0; number < 3; ++number) {
      std::vector<int> data = numbers(count, group.rank() == 0 ? number : -1);
      for (bool is_done = false; !is_done;) {
        try {
          is_done = group.rank() == 0;  // a send stays queued after its timeout
          is_done ? group.send(data, 1, 0, 1e-4) : group.receive(data, 0, 0, {.timeout = 1e-4});
          base::require(data == numbers(count, number), "message {} is wrong", number);
          is_done = true;
        } catch (const TimeoutError&) {
          std::fill_n(data.begin(), group.rank() == 0 ? count : 1000, 0);
        }
      }
    }
    group.barrier();
  });
}

TEST_CASE("thousands of receives and messages can wait at once") {
  constexpr int count = 5000;
  run_with_inboxes(2, [](Communicator& group) {
    for (const bool posts_first : {true, false}) {
      std::vector<int> values(count);
      std::vector<Work> works;
      const auto post = [&] {
        for (std::uint32_t tag = count; group.rank() == 1 && tag-- > 0;)
          works.push_back(
              group.receive_async(values[tag], tag % 2 == 0 ? std::optional(0) : std::nullopt, tag));
      };
      if (posts_first) post();
      for (int i = 0; i < count && group.rank() == 0; ++i)
        works.push_back(group.send_async(i, 1, static_cast<std::uint32_t>(i)));
      group.barrier();
      if (!posts_first) post();
      for (Work& work : works) work.wait();
      base::require(group.rank() == 0 || values == numbers(count, 0), "a message went to the wrong receive");
    }
  });
}
