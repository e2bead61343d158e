#pragma once

#include <fmt/format.h>

#include <cstdint>
#include <numeric>
#include <optional>
#include <string>
#include <vector>

#include "tutti/communicator.hpp"

/// Messages between ranks, and collectives that consist of them, with their expected results. All transports
/// run them. Each function returns the first wrong result, or "" if there is none.
namespace tutti {

/// The number that rank `from` sends to rank `to` in a test.
inline int number_for(Rank from, Rank to) {
  return 100 * from + to + 1;
}

/// Every rank sends to the next one, and receives the messages in another order than they were sent.
inline std::string wrong_message(Communicator& group) {
  const Rank ranks = group.size();
  const Rank next = (group.rank() + 1) % ranks;
  const Rank before = (group.rank() + ranks - 1) % ranks;
  if (ranks == 1) return "";
  const std::vector<std::size_t> counts{300'000, 0, 5, 20'000, 20'000};
  std::vector<std::vector<int>> sent;
  std::vector<std::vector<int>> received;
  std::vector<Work> works;
  for (std::uint32_t tag = 0; tag < counts.size(); ++tag) {
    sent.emplace_back(counts[tag], number_for(group.rank(), next) + static_cast<int>(tag));
    received.emplace_back(counts[tag]);
    works.push_back(group.send_async(std::span(sent.back()), next, tag));
  }
  for (auto tag = static_cast<std::uint32_t>(counts.size()); tag-- > 0;) {
    Rank source = -1;
    group.receive(std::span(received[tag]), before, tag, {.source = &source});
    if (source != before) return fmt::format("tag {}: source {} instead of {}", tag, source, before);
    if (received[tag] !=
        std::vector<int>(counts[tag], number_for(before, group.rank()) + static_cast<int>(tag)))
      return fmt::format("tag {}: wrong numbers from rank {}", tag, before);
  }
  for (Work& work : works) work.wait();
  return "";
}

/// Rank 0 receives two messages from each rank, from any in any order.
inline std::string wrong_source(Communicator& group) {
  constexpr std::uint32_t tag = 5000;
  std::vector<int> data(10'000);
  const auto bytes = std::as_writable_bytes(std::span(data));
  for (int i = 0; i < 2 && group.rank() != 0; ++i) {
    data.assign(data.size(), number_for(group.rank(), i));
    group.send(bytes, 0, tag);
  }
  if (group.rank() != 0) return "";
  std::vector<int> seen(static_cast<std::size_t>(group.size()));
  for (Rank i = 0; i < 2 * (group.size() - 1); ++i) {
    Rank source = 0;
    group.receive(bytes, {}, tag, {.source = &source});
    const int number = seen.at(static_cast<std::size_t>(source))++;
    if (data != std::vector<int>(data.size(), number_for(source, number)))
      return fmt::format("message {} of rank {} is wrong", number, source);
  }
  return "";
}

/// Runs gather and scatter with `count` elements for each rank, in place on some roots.
inline std::string wrong_block(Communicator& group, std::size_t count, Rank root) {
  const auto ranks = static_cast<std::size_t>(group.size());
  const auto place = static_cast<std::ptrdiff_t>(static_cast<std::size_t>(root) * count);
  const bool is_root = group.rank() == root;
  std::vector<int> own(count, number_for(group.rank(), root));
  std::vector<int> all(is_root ? count * ranks : 0);
  std::span<int> mine = own;
  if (is_root && root % 2 == 1) {
    std::ranges::copy(own, all.begin() + place);
    mine = std::span(all).subspan(static_cast<std::size_t>(place), count);
  }
  group.gather(mine, all, root);
  for (std::size_t i = 0; i < all.size(); ++i) {
    const auto from = static_cast<Rank>(i / count);
    if (all[i] != number_for(from, root)) return fmt::format("gather to {}: block of {}", root, from);
    all[i] = number_for(root, from);
  }
  group.scatter(all, mine, root);
  const std::vector<int> expected(count, number_for(root, group.rank()));
  return std::ranges::equal(mine, expected) ? "" : fmt::format("scatter from {} of {}", root, count);
}

/// Each pair of ranks exchanges another number of elements, and some none.
inline std::string wrong_alltoallv(Communicator& group, std::size_t unit) {
  const auto count = [&](Rank from, Rank to) { return static_cast<std::size_t>((from + 2 * to) % 4) * unit; };
  std::vector<std::size_t> in_counts;
  std::vector<std::size_t> out_counts;
  std::vector<int> in;
  std::vector<int> expected;
  for (Rank peer = 0; peer < group.size(); ++peer) {
    in_counts.push_back(count(group.rank(), peer));
    out_counts.push_back(count(peer, group.rank()));
    in.insert(in.end(), in_counts.back(), number_for(group.rank(), peer));
    expected.insert(expected.end(), out_counts.back(), number_for(peer, group.rank()));
  }
  std::vector<int> out(expected.size());
  group.alltoallv(in, in_counts, out, out_counts);
  return out == expected ? "" : fmt::format("alltoallv with units of {}", unit);
}

/// Runs gather, scatter and alltoallv with several sizes and roots.
inline std::string wrong_blocks(Communicator& group) {
  std::string wrong;
  for (const std::size_t count : {0, 3, 50'000}) {
    for (const Rank root : {0, group.size() / 2, group.size() - 1}) wrong += wrong_block(group, count, root);
    wrong += wrong_alltoallv(group, count);
  }
  return wrong;
}

/// Rank 0 gets errors of messages from the last rank. Afterwards it receives a valid one.
inline std::string wrong_error(Communicator& group) {
  constexpr std::uint32_t tag = 6000;
  const Rank last = group.size() - 1;
  if (last == 0) return "";
  std::vector<std::byte> data(100'000);
  if (group.rank() == last) {
    group.send(data, 0, tag);
    group.send(std::span(data).first(4), 0, tag);
    group.send(std::span(data).first(4), 0, tag);
  }
  if (group.rank() != 0) return "";
  const auto error_of = [&](std::size_t bytes, std::uint32_t of_tag, double timeout = 60) -> std::string {
    try {
      group.receive(std::span(data).first(bytes), last, of_tag, {.timeout = timeout});
    } catch (const MismatchError& error) {
      return error.what();
    } catch (const TimeoutError& error) {
      return error.what();
    }
    return "no error";
  };
  const auto has = [](const std::string& text, const char* part) {
    return text.find(part) != std::string::npos;
  };
  if (const auto text = error_of(20, tag); !has(text, "sent 100000 bytes")) return text;
  if (const auto text = error_of(20'000, tag); !has(text, "sent 4 bytes")) return text;
  if (const auto text = error_of(4, tag + 1, 0.1); !has(text, "timeout")) return text;
  const auto text = error_of(4, tag);
  return text == "no error" ? "" : text;
}

/// Sizes on both sides of the limits at which a transport divides a message into parts. The receiver gives
/// up once, perhaps in the middle of the message.
inline std::string wrong_parts(Communicator& group) {
  constexpr std::uint32_t tag = 7000;
  const Rank last = group.size() - 1;
  std::string wrong;
  for (const std::size_t count : {2000, 2001, 32'768, 32'769, 65'536, 65'537, 1'500'001}) {
    std::vector<int> sent(count);
    std::iota(sent.begin(), sent.end(), static_cast<int>(count));
    if (last > 0 && group.rank() == last) group.send(sent, 0, tag);
    if (last == 0 || group.rank() != 0) continue;
    std::vector<int> received(count);
    try {
      group.receive(received, last, tag, {.timeout = 1e-4});
    } catch (const TimeoutError&) {
      received.assign(count, 0);
      group.receive(received, last, tag);
    }
    if (received != sent) wrong += fmt::format("a message of {} numbers", count);
  }
  return wrong;
}

/// Rank 0 waits for rank 1, which waits for rank 2, which first has to get rid of a long message to rank 0.
inline std::string wrong_chain(Communicator& group) {
  constexpr std::uint32_t tag = 8000;
  if (group.size() < 3 || group.rank() > 2) return "";
  std::vector<int> data(5'000'000, group.rank());
  int token = group.rank();
  if (group.rank() == 2) group.send(data, 0, tag);
  if (group.rank() < 2) group.receive(token, group.rank() + 1, tag);
  if (group.rank() > 0) group.send(token, group.rank() - 1, tag);
  if (group.rank() != 0) return "";
  group.receive(data, 2, tag);
  return token == 2 && data == std::vector(data.size(), 2) ? "" : "a chain of messages";
}

/// Runs all of these, except for the last two.
inline std::string wrong_exchange(Communicator& group) {
  return wrong_message(group) + wrong_source(group) + wrong_blocks(group) + wrong_error(group);
}

}  // namespace tutti
