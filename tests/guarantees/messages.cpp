// The promises for send and receive. Rank 0 sends and rank 1 receives; other ranks only watch.

#include <algorithm>
#include <atomic>
#include <limits>
#include <thread>

#include "guarantees/c_calls.hpp"
#include "guarantees/promises.hpp"
#include "unit/core/conformance/guarded_buffer.hpp"

namespace tutti::guarantees::messages {
namespace {

using conformance::GuardedBuffer;
using Side = GuardedBuffer::Side;

constexpr Rank sender = 0;
constexpr Rank receiver = 1;
constexpr std::uint32_t signal_tag = 99;

/// More than socket buffers hold, so that a message of this size is on its way for some time.
constexpr std::size_t huge_bytes = 24 << 20;

bool uses_c_api = false;

Work take_work(tutti_work_t handle) {
  Work work = std::move(c_api::find<c_api::WorkObject>(handle)->work);
  check_c(tutti_work_free(&handle));
  return work;
}

Work send(Communicator& group, std::span<const std::byte> data, Rank to, std::uint32_t tag = 0,
          std::optional<double> timeout = {}) {
  if (!uses_c_api) return group.send_async(data, to, tag, timeout);
  const tutti_message_t options{sizeof options, timeout.value_or(0)};
  tutti_work_t work = nullptr;
  check_c(tutti_isend(data.data(), data.size(), TUTTI_U8, to, tag, CHandle(group).get(), &options, &work));
  return take_work(work);
}

Work receive(Communicator& group, std::span<std::byte> data, std::optional<Rank> from, std::uint32_t tag = 0,
             Rank* source = nullptr, std::optional<double> timeout = {}, std::size_t* count = nullptr) {
  if (!uses_c_api) return group.receive_async(data, from, tag, {source, count, timeout});
  const tutti_message_t options{sizeof options, timeout.value_or(0), source, count};
  tutti_work_t work = nullptr;
  check_c(tutti_irecv(data.data(), data.size(), TUTTI_U8, from.value_or(TUTTI_ANY_SOURCE), tag,
                      CHandle(group).get(), &options, &work));
  return take_work(work);
}

std::size_t bytes_of(const Job& job) {
  return job.path().count * sizeof(float);
}

/// The size for tests that interrupt a message.
std::size_t interrupted_bytes_of(const Job& job) {
  return job.path().count == short_count ? bytes_of(job) : huge_bytes;
}

std::vector<std::byte> payload(std::size_t bytes, int number) {
  std::vector<std::byte> data(bytes, static_cast<std::byte>(number));
  for (std::size_t i = 0; i < bytes; i += 251) data[i] = static_cast<std::byte>(i / 251);
  return data;
}

void expect_payload(std::span<const std::byte> found, int number, std::string_view when) {
  expect(std::ranges::equal(found, payload(found.size(), number)), "{}: message {} is wrong or missing", when,
         number);
}

void receive_payload(Communicator& group, std::size_t bytes, int number, std::string_view when) {
  std::vector<std::byte> data(bytes);
  receive(group, data, sender).wait();
  expect_payload(data, number, when);
}

void signal(Communicator& group, Rank to) {
  send(group, {}, to, signal_tag).wait();
}

void await_signal(Communicator& group, Rank from) {
  receive(group, {}, from, signal_tag).wait();
}

/// The sender gives up in every way, and destroys its buffers and its communicator. The receiver takes no
/// message before that.
void send_and_give_up(Job& job, Communicator& group) {
  const std::size_t bytes = interrupted_bytes_of(job);
  if (group.rank() == sender) {
    static_cast<void>(send(group, payload(bytes, 1), receiver));
    try {
      send(group, payload(bytes, 2), receiver, 0, 0.001).wait();
    } catch (const TimeoutError&) {  // NOLINT(bugprone-empty-catch): both outcomes are right
    }
    signal(job.world(), receiver);
    const Communicator ended = std::move(group);
  } else if (group.rank() == receiver) {
    await_signal(job.world(), sender);
    receive_payload(group, bytes, 1, "the sender released its handle");
    receive_payload(group, bytes, 2, "the send had a time limit");
  }
}

/// The receiver is outside tutti for so long that a message which overflows its inbox takes a detour through
/// the transport. The short message behind it must not overtake it.
void send_to_absent_receiver(Communicator& group) {
  constexpr std::size_t sizes[] = {8, 1 << 20, 8};
  if (group.rank() == sender) {
    await_signal(group, receiver);
    for (int number = 0; const std::size_t bytes : sizes)
      send(group, payload(bytes, ++number), receiver).wait();
  } else if (group.rank() == receiver) {
    signal(group, sender);
    std::this_thread::sleep_for(std::chrono::milliseconds(60));
    for (int number = 0; const std::size_t bytes : sizes)
      receive_payload(group, bytes, ++number, "the receiver was absent");
  }
}

void receive_and_give_up(Job& job, Communicator& group) {
  const std::size_t bytes = interrupted_bytes_of(job);
  if (group.rank() == sender) {
    await_signal(group, receiver);
    for (int number = 1; number <= 4; ++number) send(group, payload(bytes, number), receiver).wait();
    signal(group, receiver);
    await_signal(group, receiver);
  }
  if (group.rank() != receiver) return;
  std::vector<std::byte> data(bytes);
  static_cast<void>(receive(group, data, sender));  // nothing has been sent, and this must not wait
  signal(group, sender);
  for (bool has_arrived = false; !has_arrived;) {
    try {
      receive(group, data, sender, 0, nullptr, 0.0005).wait();
      has_arrived = true;
    } catch (const TimeoutError&) {  // NOLINT(bugprone-empty-catch): polls again
    }
  }
  expect_payload(data, 1, "polling with a time limit");
  while (!receive(group, data, {}).test()) std::this_thread::yield();
  expect_payload(data, 2, "polling with handles that are released");

  // Two threads wait for one handle, and each must see the whole message when it returns.
  Work shared = receive(group, data, sender);
  std::atomic<int> complete = 0;
  const std::vector<std::byte> third = payload(bytes, 3);
  const auto wait = [&] {
    shared.wait();
    if (data.back() == third.back()) ++complete;
  };
  {
    const std::jthread other(wait);
    wait();
  }
  expect(complete == 2 && data == third, "a thread returned before the message was complete");
  Work unread = receive(group, data, sender);
  await_signal(group, sender);  // so the fourth message has arrived
  std::vector<std::byte> other(bytes);
  Work next = receive(group, other, sender);
  unread = {};
  next.wait();
  expect_payload(other, 4, "a handle was released after its message had arrived");
  signal(group, sender);
}

}  // namespace

void use_api_of(const Call& call) {
  uses_c_api = call.is_of_c_api();
}

void values(Job& job, Communicator& group, const Call& call) {
  const std::size_t bytes = bytes_of(job);
  send(group, payload(bytes, 3), group.rank()).wait();
  std::vector<std::byte> larger(bytes + 9, std::byte{5});
  std::size_t size = 0;
  receive(group, larger, group.rank(), 0, nullptr, {}, &size).wait();
  expect(size == bytes && std::ranges::count(std::span(larger).last(9), std::byte{5}) == 9,
         "a shorter message is reported with {} bytes, or has changed the rest of the buffer", size);
  expect_payload(std::span(larger).first(bytes), 3, "a message to the own rank");
  if (group.rank() == sender) {
    const auto first = payload(bytes, 1);
    const auto second = payload(bytes, 2);
    Work works[] = {send(group, first, receiver, 7), send(group, second, receiver, 7),
                    send(group, first, receiver, 8)};
    for (Work& work : works) work.wait();
  }
  if (group.rank() != receiver) return;
  const std::optional<Rank> from = call.name.ends_with("send") ? std::optional(sender) : std::nullopt;
  for (const auto& [tag, number] : {std::pair(8U, 1), std::pair(7U, 1), std::pair(7U, 2)}) {
    std::vector<std::byte> data(bytes);
    Rank source = -1;
    receive(group, data, from, tag, &source).wait();
    expect(source == sender, "the source is {}", source);
    expect_payload(data, number, "messages with two tags");
  }
}

void bounds(Job& job, Communicator& group, const Call& call) {
  const std::size_t bytes = bytes_of(job);
  for (const std::size_t sent : {bytes, bytes + 1, 3 * bytes, bytes - 1}) {
    const GuardedBuffer buffer(group.rank() == sender ? sent : bytes,
                               call.name.ends_with("send") ? Side::start : Side::end);
    if (group.rank() == sender) {
      buffer.make_read_only();
      send(group, buffer.bytes(), receiver).wait();
    } else if (group.rank() == receiver) {
      try {
        std::size_t size = 0;
        receive(group, buffer.bytes(), sender, 0, nullptr, {}, call.name.ends_with("send") ? nullptr : &size)
            .wait();
      } catch (const MismatchError&) {  // NOLINT(bugprone-empty-catch): see disagreement()
      }
      expect(buffer.is_pattern_intact(), "a message of {} bytes was written beside the buffer", sent);
    }
  }
  const Rank other = (group.rank() + 1) % group.size();
  const auto call_with = [&](std::span<std::byte> data, Rank peer, double timeout) {
    (call.name.ends_with("send") ? send(group, data, peer, 0, timeout)
                                 : receive(group, data, peer, 0, nullptr, timeout))
        .wait();
  };
  expect_error<InvalidArgument>("a null pointer", [&] {
    call_with({static_cast<std::byte*>(nullptr), 8}, other, 1);
  });
  expect_error<InvalidArgument>("no rank", [&] { call_with({}, group.size(), 1); });
  expect_error<InvalidArgument>("no time limit",
                                [&] { call_with({}, other, std::numeric_limits<double>::quiet_NaN()); });
}

/// Only the receiver can know of a difference, and later messages are not affected.
void disagreement(Job& job, Communicator& group, const Call& call) {
  const std::size_t bytes = bytes_of(job);
  const std::size_t sent = call.name.ends_with("send") ? 2 * bytes : bytes / 2;
  if (group.rank() == sender) {
    send(group, payload(sent, 1), receiver).wait();
    send(group, payload(bytes, 2), receiver).wait();
  }
  if (group.rank() != receiver) return;
  const std::string text =
      expect_error<MismatchError>("another size", [&] { receive_payload(group, bytes, 1, ""); });
  expect(text.find(fmt::format("sent {} bytes", sent)) != std::string::npos, "the error lacks the size: {}",
         text);
  receive_payload(group, bytes, 2, "after a message of another size");
}

/// The other end makes no call before this one has returned.
void time_limit(Job& job, Communicator& group, const Call& call) {
  std::vector<std::byte> data(interrupted_bytes_of(job));
  group.set_timeout(0.02);
  bool has_timed_out = false;
  try {
    if (group.rank() == sender)
      (call.name.ends_with("send") ? send(group, data, receiver) : receive(group, data, receiver)).wait();
  } catch (const TimeoutError&) {
    has_timed_out = true;
  }
  job.world().barrier();
  // A send may complete without its receiver.
  expect(has_timed_out || group.rank() != sender || call.name.ends_with("send"),
         "a receive ended without a message");
  group.set_timeout(0);
  if (call.name.ends_with("send") && group.rank() == receiver) receive(group, data, sender).wait();
}

/// The other end makes no call. A send may complete without it, so they are repeated until the buffers are
/// full.
void abort(Job& job, Communicator& group, const Call& call) {
  std::vector<std::byte> data(bytes_of(job));
  std::string text;
  if (group.rank() == sender) {
    const std::jthread aborter = abort_soon(group, sender);
    try {
      for (;;)
        (call.name.ends_with("send") ? send(group, data, receiver) : receive(group, data, receiver)).wait();
    } catch (const PeerLostError& error) {
      text = error.what();
    }
  }
  job.world().barrier();
  expect(group.rank() != sender || text.find("abort") != std::string::npos, "the error is '{}'", text);
}

void no_loss(Job& job, Communicator& group, const Call& call) {
  // A message that nobody asks for must not turn up in a later communicator, which may get the same number.
  for (const bool is_received : {false, true}) {
    Communicator part = group.split(0);
    try {
      if (part.rank() == sender) send(part, payload(8, is_received ? 2 : 1), receiver).wait();
    } catch (const PeerLostError&) {
      if (is_received) throw;
    }
    if (part.rank() == receiver && is_received) receive_payload(part, 8, 2, "after an unreceived message");
  }
  if (call.name.ends_with("send")) send_to_absent_receiver(group);
  call.name.ends_with("send") ? send_and_give_up(job, group) : receive_and_give_up(job, group);
}

/// The child tries the call while a message waits for its parent.
void fork_safety(Job& job, Communicator& group, const Call& call) {
  const std::size_t bytes = bytes_of(job);
  const Rank parent = call.name.ends_with("send") ? sender : receiver;
  if (group.rank() == parent) {
    std::vector<std::byte> data = payload(bytes, 2);
    in_child([&] {
      expect_error<Error>("in a forked child", [&] {
        (parent == sender ? send(group, data, receiver) : receive(group, data, sender)).wait();
      });
      const Communicator ended = std::move(group);
    });
  }
  if (group.rank() == sender) send(group, payload(bytes, 1), receiver).wait();
  if (group.rank() == receiver) receive_payload(group, bytes, 1, "after a fork");
  group.barrier();
}

void refusal(Job& job, Communicator& group, const Call& call) {
  std::vector<std::byte> content(bytes_of(job));
  const std::span<std::byte> on_gpu(job.gpu_memory(false)->put(content), content.size());
  const Rank other = (group.rank() + 1) % group.size();
  expect_error<InvalidArgument>("a buffer on a GPU", [&] {
    (call.name.ends_with("send") ? send(group, on_gpu, other, 0, 1)
                                 : receive(group, on_gpu, other, 0, nullptr, 1))
        .wait();
  });
  job.gpu_memory(false)->take(on_gpu.data(), content);
}

void call_dead_rank(Communicator& group, const Call& call, Rank dead) {
  use_api_of(call);
  std::vector<std::byte> data(huge_bytes);
  (call.name.ends_with("send") ? send(group, data, dead) : receive(group, data, dead)).wait();
}

}  // namespace tutti::guarantees::messages
