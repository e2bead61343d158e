// Sends a rank any headers and payloads on several connections, while it posts and cancels receives and its
// FailureDetector reads the control messages. A payload must stay inside the buffer of its receive, and must
// not touch one that it does not fit. Senders must be ranks of the communicator.
#include <algorithm>
#include <array>
#include <list>
#include <memory>
#include <new>
#include <string>
#include <vector>

#include "collectives/failure_detector.hpp"
#include "real_rank.hpp"
#include "transport/tcp/tcp_transport.hpp"

namespace tutti::fuzz {
namespace {

using net::Purpose;
using net::Stream;
using transport::ControlMessage;
using transport::TcpConnections;
using Header = TcpConnections::Header;
using Kind = TcpConnections::Kind;

/// An action is one of these, plus `actions` times the number of a connection. The bytes of the first three
/// begin with a header.
enum Action : std::uint8_t {
  send_message,  ///< the header gets the size of the rest
  send_long,     ///< a payload of the size in the header is added, since inputs are too short to contain it
  post_receive,
  send_bytes,
  cancel_receive,
  hang_up,
  actions
};

/// The bits of the setting. TLS needs six of them, because it is slow.
enum Setting : std::uint8_t { splits = 1, has_second_connection = 2, encrypts = 252 };

constexpr Rank size = 3;
constexpr std::array<Rank, 3> senders{1, 2, 1};  ///< by connection
constexpr std::uint64_t max_payload = 40'000;

/// The keys of the first communicator, and of the one that is split from it.
constexpr std::uint64_t world_key = std::uint64_t{1} << 40U;
constexpr std::uint64_t part_key = 2 * world_key;

constexpr collectives::Call first_call{.count = 12, .name = "weights"};

std::string message(Header header, const std::string& payload) {
  header.bytes = payload.size();
  return bytes_of(header) + payload;
}

/// A posted receive, with guard bytes on both sides of its buffer.
class Receive {
 public:
  Receive(TcpConnections& connections, Rank peer, const Header& header)
      : connections_(connections),
        memory_(header.bytes + 2 * guard_bytes, unwritten),
        message_(connections.receive(peer, header, memory_.data() + guard_bytes)) {}

  Receive(const Receive&) = delete;
  Receive& operator=(const Receive&) = delete;

  /// The address sanitizer finds a write that comes later.
  ~Receive() {
    connections_.cancel(message_);
    const auto is_unwritten = [](std::string_view part) {
      return part.find_first_not_of(unwritten) == std::string_view::npos;
    };
    const std::string_view all = memory_;
    check(is_unwritten(all.substr(0, guard_bytes)) && is_unwritten(all.substr(all.size() - guard_bytes)),
          "a payload stays inside its buffer");
    check(!message_->other || is_unwritten(all), "a message that does not fit writes nothing");
  }

  void test() const { connections_.test(message_); }

 private:
  static constexpr std::size_t guard_bytes = 64;
  static constexpr char unwritten = '\xa5';

  TcpConnections& connections_;
  std::string memory_;
  TcpConnections::Handle message_;
};

/// Makes a call that may fail because of what a peer has sent.
template <class Call>
void attempt(const Call& call) {
  try {
    call();
  } catch (const Error&) {
    // The peer is lost, or has reported a failure.
  } catch (const std::bad_alloc&) {
    // A rank of the group is trusted with the size of its message.
  }
}

/// Forms a communicator of the ranks 0 and 1.
std::unique_ptr<transport::Transport> split(transport::Transport& world, Stream& rank_1, Stream& rank_2) {
  const Header header{.key = world_key + transport::channel_limit};
  rank_1.send(message(header, bytes_of(0, 1, std::uint64_t{2})));
  rank_2.send(message(header, bytes_of(1, 2, std::uint64_t{2})));
  return world.split(0, 0);
}

}  // namespace

std::vector<Input> examples() {
  isolate_network();
  constexpr std::uint8_t rank_2 = actions;
  constexpr std::uint8_t second_connection = 2 * actions;
  const transport::Signature signature = collectives::signature_of(first_call);
  std::vector<Input> all;
  for (const int setting : {0, splits | has_second_connection}) {
    const std::uint64_t key = setting == 0 ? world_key : part_key;
    const auto control = [&](ControlMessage::Kind kind, const std::string& text, std::uint32_t sequence = 0) {
      const Header header{
          .key = key, .kind = Kind::control, .control = kind, .sequence = sequence, .signature = signature};
      return Step{send_message, message(header, text)};
    };
    const Header opening{.key = key + 1, .bytes = 4, .kind = Kind::opening, .signature = signature};
    const std::string short_one = message(opening, "data");
    const std::string long_one = bytes_of(Header{.key = key + 2, .bytes = 35'000});
    const auto add = [&](const std::vector<Step>& steps) {
      all.push_back({static_cast<std::uint8_t>(setting), steps});
    };
    add({{post_receive, short_one},
         {send_message, short_one},
         {rank_2, short_one},
         {rank_2 + post_receive, short_one}});
    add({{post_receive, long_one},
         {send_long, long_one},
         {second_connection + send_long, long_one},
         {post_receive, long_one}});
    add({{post_receive, long_one},
         {send_bytes, long_one},
         {cancel_receive},
         {send_long, long_one},
         {hang_up}});
    add({{send_bytes, bytes_of(opening)}, {post_receive, short_one}, {send_bytes, "data"}});
    add({{send_message, message({.key = key, .kind = Kind::user, .sequence = 7}, "text")},
         {rank_2, message({.key = key, .kind = Kind::user}, "")},
         {post_receive, short_one},
         {send_message, message({.kind = Kind::goodbye, .sequence = 1}, "")}});
    add({control(ControlMessage::Kind::answer, "2 0.5"), control(ControlMessage::Kind::inquiry, "", 5),
         control(ControlMessage::Kind::inquiry, "2 0.1", 1)});
    add({control(ControlMessage::Kind::closed, "", 9), control(ControlMessage::Kind::timeout, "too late")});
    add({control(ControlMessage::Kind::closed, "another call", 9)});
    // A forwarded failure begins with its reporter and the first process of its communicator.
    const Header report{.key = key, .kind = Kind::control, .control = ControlMessage::Kind::timeout};
    const std::string forwarded = bytes_of(Rank{2}, Rank{0}, report) + "too late";
    add({{send_message, message({.kind = Kind::failure}, forwarded)}});
  }
  all.push_back({encrypts, all[1].steps});
  return all;
}

void run(const Input& input) {
  const auto is_set = [&](Setting bits) { return (input.setting & bits) == bits; };
  const RealRank real_rank(0, size, credentials(is_set(encrypts), true));
  TcpConnections& connections = *real_rank.connections;
  const std::array streams{real_rank.call(1, Purpose::messages), real_rank.call(2, Purpose::messages),
                           is_set(has_second_connection) ? real_rank.call(1, Purpose::messages, 1) : nullptr};
  check(streams[0] && streams[1], "the ranks of the group are admitted");
  std::unique_ptr<transport::Transport> ranks = make_tcp_transport(real_rank.connections);
  if (is_set(splits)) ranks = split(*ranks, *streams[0], *streams[1]);
  collectives::CallLog calls;
  calls.add(first_call);
  calls.add(first_call);
  collectives::FailureDetector detector(*ranks, calls);
  Seconds next_inquiry{0};
  std::list<Receive> receives;
  for (const Step& step : input.steps) {
    const std::size_t number = step.action / actions % streams.size();
    Stream& stream = *(streams[number] ? streams[number] : streams[0]);
    auto header = value_from<Header>(step.bytes);
    header.bytes %= max_payload;
    const std::string rest = step.bytes.substr(std::min(step.bytes.size(), sizeof header));
    switch (step.action % actions) {
      case send_message: stream.send(message(header, rest)); break;
      case send_long: stream.send(message(header, std::string(header.bytes, 'p'))); break;
      case post_receive: receives.emplace_back(connections, senders[number], header); break;
      case send_bytes: stream.send(step.bytes); break;
      case hang_up: end_output(stream.socket()); break;
      default:
        if (!receives.empty()) receives.pop_front();
    }
    stream.flush();
    if (!receives.empty()) attempt([&] { receives.back().test(); });
    attempt([&] {
      while (const auto taken = ranks->take_message({}))
        check(taken->peer > 0 && taken->peer < ranks->size(), "a message is from a rank of its communicator");
    });
    attempt([&] { detector.check_operation(1, Seconds(1), next_inquiry, [] { return "it waits"; }); });
  }
  attempt([&] {
    detector.describe_absent();
    detector.silence_of(std::nullopt);
    for (const Rank lost : ranks->lost_ranks()) check(lost > 0 && lost < ranks->size(), "a lost rank exists");
  });
  // The real rank would wait for the acknowledgement of its goodbye.
  for (const auto& stream : streams) {
    if (stream) reset_at_close(stream->socket());
  }
}

}  // namespace tutti::fuzz
