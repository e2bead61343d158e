// Plays the neighbors of a rank in the tree of the ProcessWatch, which send it any reports and relayed
// messages, and any callers. Each loss must name another rank of the group, once, and so must each relayed
// message.
#include <array>
#include <memory>
#include <new>
#include <set>
#include <string>
#include <vector>

#include "real_rank.hpp"

namespace tutti::fuzz {
namespace {

using net::Purpose;
using transport::TcpConnections;

/// An action is one of these, plus `actions` times the number of a link.
enum Action : std::uint8_t { send_frame, send_bytes, hang_up, reset, greet, actions };

/// The parent of this rank is 0, and its children are 5 and 6.
constexpr Rank rank = 4;
constexpr Rank size = 8;
constexpr std::uint64_t key = 1;

}  // namespace

std::vector<Input> examples() {
  isolate_network();
  const auto loss = [](Rank lost, Rank witness, std::int32_t kind) {
    return 'l' + bytes_of(lost, witness, kind);
  };
  const auto relayed = [](Rank from, Rank subject, const TcpConnections::Header& header) {
    return 'r' + bytes_of(from, subject, header);
  };
  constexpr std::uint8_t child = actions;
  constexpr std::uint8_t far_child = 2 * actions;
  return {
      {0, {{child, "h"}, {send_frame, loss(1, 0, 0)}, {child, loss(7, 5, 1)}, {send_frame, "f"}, {hang_up}}},
      {0, {{send_bytes, frame(loss(rank, 2, 2))}, {child, loss(3, 1, 3)}, {child, loss(1, 2, 4)}}},
      {0, {{far_child, "h"}, {far_child + reset}, {child, "h"}, {child + hang_up}}},
      {0, {{child + greet, bytes_of(Rank{7}, rank, size, Purpose::watch, '\0')}, {child, "h"}}},
      {0,
       {{child + greet, bytes_of(Rank{7}, rank, size, Purpose::messages, '\0')},
        {child + send_bytes, bytes_of(TcpConnections::Header{.bytes = 1 << 30})}}},
      {0,
       {{send_frame, relayed(1, 0, {.key = key, .kind = TcpConnections::Kind::control}) + "it has failed"},
        {child, relayed(7, rank, {.sequence = 1})},
        {child, relayed(7, 2, {})}}}};
}

void run(const Input& input) {
  RealRank real_rank(rank, size, credentials());
  std::array links{real_rank.answer(), real_rank.call(5, Purpose::watch), real_rank.call(6, Purpose::watch)};
  for (const Step& step : input.steps) {
    std::unique_ptr<net::Stream>& link = links[step.action / actions % links.size()];
    const int action = step.action % actions;
    if (action == greet) link = real_rank.call(value_from<net::Hello>(step.bytes));
    if (!link) continue;
    if (action == send_frame) link->send_frame(step.bytes);
    if (action == send_bytes) link->send(step.bytes);
    if (action == hang_up) end_output(link->socket());
    if (action == reset) {
      reset_at_close(link->socket());
      link.reset();
    }
    real_rank.settle();
  }
  const transport::ProcessWatch& watch = real_rank.connections->watch();
  std::set<Rank> lost;
  for (const transport::Loss& loss : watch.losses()) {
    check(real_rank.is_peer(loss.rank) && lost.insert(loss.rank).second,
          "a loss is that of another rank, and new");
    check(real_rank.is_peer(loss.witness) || loss.witness == rank, "the witness is a rank");
    check(watch.describe_loss(loss.rank, "NAME").find("NAME") != std::string::npos,
          "a loss can be described");
  }
  try {
    while (const auto message = real_rank.connections->take_control(key))
      check(real_rank.is_peer(message->peer), "a relayed message is from another rank");
  } catch (const std::bad_alloc&) {
    // take() also reads the connections for messages, where a rank is trusted with the size of its message.
  }
  // The real rank would wait for the acknowledgement of its goodbye.
  for (const auto& link : links) {
    if (link) reset_at_close(link->socket());
  }
}

}  // namespace tutti::fuzz
