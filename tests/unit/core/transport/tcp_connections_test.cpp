// Tests what is particular to TCP: connections on first use, parallel connections and TLS. The conformance
// tests and the table of guarantees cover the messages themselves.
#include "transport/tcp/tcp_connections.hpp"

#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <atomic>
#include <filesystem>
#include <fstream>
#include <functional>
#include <future>
#include <map>
#include <memory>
#include <numeric>
#include <optional>
#include <vector>

#include "net/tls.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "transport/setup_collectives.hpp"
#include "transport/tcp/tcp_transport.hpp"
#include "unit/core/transport/group.hpp"

using namespace tutti;
using transport::ControlMessage;
using transport::eventually;

namespace {

using Transports = std::vector<std::unique_ptr<transport::Transport>>;

/// The ranks in `outside_tree` leave the ProcessWatch, so they have only their direct connections.
Transports connect_transports(Rank size, const base::NetworkOptions& options = {},
                              std::optional<std::uint64_t> shared_limit = {},
                              const std::vector<std::size_t>& outside_tree = {},
                              const std::function<void()>& poll_mpi = {}) {
  std::vector<std::shared_ptr<transport::ProcessWatch>> watches;
  Transports all;
  for (net::AddressBook& book : transport::form_group(size, options)) {
    const auto connector = std::make_shared<transport::Connector>(std::move(book), options,
                                                                  base::Log(base::Level::error, "test"));
    watches.emplace_back(new transport::ProcessWatch(connector), [](transport::ProcessWatch* watch) {
      watch->leave();
      delete watch;
    });
    const auto connections = std::make_shared<transport::TcpConnections>(watches.back());
    if (shared_limit) connections->use_shared_memory(*shared_limit);
    if (poll_mpi) connections->serve_if_neglected();
    all.push_back(make_tcp_transport(connections, poll_mpi));
  }
  for (const auto& watch : watches) REQUIRE(watch->await_parent(Seconds(20)).empty());
  for (const std::size_t rank : outside_tree) watches[rank]->leave();
  return all;
}

/// Opens the direct connection between two ranks.
void connect(transport::Transport& from, transport::Transport& to) {
  from.send_control({.kind = ControlMessage::Kind::inquiry, .to = to.rank()});
  REQUIRE(eventually([&] { return to.receive_control().has_value(); }));
}

std::ptrdiff_t open_descriptors() {
  return std::distance(std::filesystem::directory_iterator("/proc/self/fd"), {});
}

/// Returns the bytes that the TCP sockets of this process have received.
std::uint64_t bytes_in_sockets() {
  std::uint64_t bytes = 0;
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    tcp_info info{};
    socklen_t size = sizeof info;
    if (getsockopt(std::stoi(entry.path().filename()), IPPROTO_TCP, TCP_INFO, &info, &size) == 0)
      bytes += info.tcpi_bytes_received;
  }
  return bytes;
}

/// Runs `body` for all ranks at once. Returns whether it was true for each.
template <class Body>
bool on_all_ranks(const Transports& all, const Body& body) {
  std::vector<std::future<bool>> results;
  for (const auto& each : all) {
    results.push_back(std::async(std::launch::async, [&] {
      transport::SetupCollectives ranks(*each, {}, Seconds(30));
      return body(ranks, each->rank());
    }));
  }
  return std::ranges::all_of(results, [](auto& result) { return result.get(); });
}

}  // namespace

TEST_CASE("the collectives of the set-up are right for any number of ranks, and connect few pairs",
          "[slow]") {
  for (const Rank size : {1, 2, 3, 6, 24}) {
    INFO(size << " ranks");
    const std::ptrdiff_t before = open_descriptors();
    const Transports all = connect_transports(size);
    CHECK(on_all_ranks(all, [size](transport::SetupCollectives& ranks, Rank rank) {
      std::vector<Rank> expected(static_cast<std::size_t>(size));
      std::iota(expected.begin(), expected.end(), 100);
      std::vector<std::int64_t> values{rank + 5, -rank};
      bool is_right = ranks.allgather(100 + rank) == expected && ranks.allreduce_min(values);
      for (const Rank root : {0, size / 2, size - 1})
        is_right = ranks.broadcast(std::to_string(rank), root) == std::to_string(root) && is_right;
      return is_right && values == std::vector<std::int64_t>{5, 1 - size};
    }));
    // A rank has 3 descriptors of its own, 2 for the tree, and 2 for each of 5 distances. A mesh would
    // take 23.
    CHECK(eventually([&] { return open_descriptors() - before <= 15 * size; }));
  }
}

TEST_CASE("ranks that call each other at once keep the order of each tag, with several connections and TLS") {
  const Folder folder;
  std::vector<base::NetworkOptions> settings{{}, {.connections = 5}};
  if (net::PreSharedKey::available()) {
    const std::string secret = folder.write("secret", std::string(32, 's'));
    settings.push_back({.secret_file = secret, .connections = 2});
    settings.push_back({.secret_file = secret, .encrypts = false});
  }
  for (const base::NetworkOptions& options : settings) {
    const Transports all = connect_transports(4, options);
    CHECK(on_all_ranks(all, [](transport::SetupCollectives& ranks, Rank rank) {
      constexpr std::uint32_t messages = 21;
      const auto content = [](Rank from, std::uint32_t i) {
        return std::vector<std::uint32_t>(1 + i * i * i * 20, 100 * i + static_cast<std::uint32_t>(from));
      };
      std::vector<std::vector<std::uint32_t>> sent;
      std::vector<std::vector<std::uint32_t>> received;
      std::vector<std::vector<std::uint32_t>> expected;
      for (std::uint32_t i = 0; i < messages; ++i) {
        sent.push_back(content(rank, i));
        for (Rank peer = 0; peer < 4; ++peer) {
          if (peer == rank) continue;
          expected.push_back(content(peer, i));
          ranks.send(peer, std::as_bytes(std::span(sent.back())), i % 7);
          ranks.receive(
              peer, std::as_writable_bytes(std::span(received.emplace_back(expected.back().size()))), i % 7);
        }
      }
      return ranks.wait() && received == expected;
    }));
  }
}

TEST_CASE("TLS uses AES-GCM only if both ends prefer it, and changes its key during a long transfer") {
  if (!net::PreSharedKey::available()) return;
  const bool client_prefers_aes = GENERATE(false, true);
  const bool server_prefers_aes = GENERATE(false, true);
  net::Tls client(net::Tls::Role::client, {}, client_prefers_aes);
  net::Tls server(net::Tls::Role::server, {}, server_prefers_aes);
  std::vector<std::byte> wire(1 << 16);
  const auto pass = [&](net::Tls& from, net::Tls& to) {
    const std::size_t count = from.take_output(wire);
    to.add_input(std::span(wire).first(count));
    return count;
  };
  client.handshake();
  pass(client, server);
  server.handshake();
  pass(server, client);
  // The cipher follows the session ID in the ServerHello; see RFC 8446, section 4.1.3 and appendix B.4.
  constexpr std::size_t length_of_id = 5 + 4 + 2 + 32;
  const int cipher =
      std::to_integer<int>(wire[length_of_id + std::to_integer<std::size_t>(wire[length_of_id]) + 2]);
  CHECK(cipher == (client_prefers_aes && server_prefers_aes ? 1 : 3));
  REQUIRE(client.handshake());
  pass(client, server);
  REQUIRE(server.handshake());
  std::map<std::size_t, int> writes_by_size;
  for (std::uint32_t sent = 0; sent < 3000; ++sent) {
    client.write(std::as_bytes(std::span(&sent, 1)));
    ++writes_by_size[pass(client, server)];
    std::uint32_t received = 0;
    REQUIRE(
        (server.read(std::as_writable_bytes(std::span(&received, 1))) == sizeof sent && received == sent));
  }
  CHECK(writes_by_size.rbegin()->second == 2);  // these had a KeyUpdate before them
}

TEST_CASE("a failure reaches all ranks of its communicator at once, and no others, without connections") {
  Transports all = connect_transports(16);
  std::vector<std::future<std::unique_ptr<transport::Transport>>> splits;
  for (const auto& each : all)
    splits.push_back(std::async(std::launch::async, [&] { return each->split(each->rank() % 3, 0); }));
  Transports parts;
  for (auto& split : splits) parts.push_back(split.get());
  parts[3]->send_control({.kind = ControlMessage::Kind::timeout, .text = "the reason"});
  for (const std::size_t process : {0, 6, 9, 12, 15}) {
    std::optional<ControlMessage> heard;
    REQUIRE(eventually([&] { return (heard = parts[process]->receive_control()).has_value(); }));
    CHECK((heard->from == 1 && heard->text == "the reason"));
  }
  for (const std::size_t other : {1, 2, 8, 14}) CHECK_FALSE(parts[other]->receive_control());
}

TEST_CASE("a rank forwards a failure before it can exit, so that its peers learn the cause first") {
  using Kind = ControlMessage::Kind;
  const Kind kind = GENERATE(Kind::mismatch, Kind::peer_lost, Kind::timeout);
  // The ranks form a chain, so the report of rank 0 reaches only rank 1.
  Transports all = connect_transports(4, {}, {}, /*outside_tree=*/{0, 1, 2, 3});
  for (std::size_t rank = 1; rank < all.size(); ++rank) connect(*all[rank - 1], *all[rank]);
  all[0]->send_control({.kind = kind, .text = "the reason"});
  for (std::size_t rank = 1; rank < all.size(); ++rank) {
    all[rank - 1].reset();
    REQUIRE(eventually([&] { return all[rank]->has_left(static_cast<Rank>(rank - 1)); }));
    const std::optional<ControlMessage> heard = all[rank]->receive_control();
    REQUIRE(heard);
    CHECK((heard->kind == kind && heard->from == 0 && heard->text == "the reason"));
    CHECK_FALSE(all[rank]->receive_control());
  }
}

TEST_CASE("a rank that has forwarded a failure does not announce its own as well") {
  Transports all = connect_transports(2, {}, {}, /*outside_tree=*/{0, 1});
  connect(*all[0], *all[1]);
  all[0]->send_control({.kind = ControlMessage::Kind::timeout, .text = "the reason"});
  REQUIRE(eventually([&] { return all[1]->receive_control().has_value(); }));
  const std::uint64_t before = bytes_in_sockets();
  const std::string text(10'000, 'x');
  all[1]->send_control({.kind = ControlMessage::Kind::peer_lost, .text = text});
  connect(*all[1], *all[0]);  // this message arrives last
  CHECK(bytes_in_sockets() - before < text.size());
}

TEST_CASE("a rank that waits in a split lets MPI progress, for which its peer may still be waiting") {
  std::atomic<int> polls = 0;
  Transports parts = connect_transports(2, {}, {}, {}, [&] { ++polls; });
  for (int depth = 0; depth < 2; ++depth) {
    polls = 0;
    auto first = std::async(std::launch::async, [&] { return parts[0]->split(0, 0); });
    CHECK(eventually([&] { return polls > 0; }));
    auto second = parts[1]->split(0, 0);
    parts[0] = first.get();
    parts[1] = std::move(second);
  }
}

TEST_CASE("a failure that arrives over a connection enters the tree, and creates no shared memory") {
  Transports all = connect_transports(4, {}, std::uint64_t{1} << 30U, /*outside_tree=*/{3});
  connect(*all[2], *all[3]);
  all[3]->send_control({.kind = ControlMessage::Kind::timeout, .text = "the reason"});
  for (const std::size_t rank : {2, 1, 0}) {
    std::optional<ControlMessage> heard;
    REQUIRE(eventually([&] { return (heard = all[rank]->receive_control()).has_value(); }));
    CHECK((heard->from == 3 && heard->text == "the reason"));
  }
  // Rank 2 has forwarded the report to rank 3. With data, it would have offered a pipe.
  std::ifstream mappings("/proc/self/maps");
  for (std::string line; std::getline(mappings, line);) CHECK_THAT(line, !ContainsSubstring("memfd:tutti"));
}

TEST_CASE("a rank that was never connected learns that another one has closed, or has left", "[slow]") {
  Transports all = connect_transports(3);
  all[1]->send_control({.kind = ControlMessage::Kind::closed,
                        .sequence = 7,
                        .text = "too late",
                        .cause = ControlMessage::Kind::timeout});
  CHECK_FALSE(all[2]->has_left(1));
  std::optional<ControlMessage> heard;
  REQUIRE(eventually([&] { return (heard = all[2]->receive_control()).has_value(); }));
  CHECK((heard->kind == ControlMessage::Kind::closed && heard->from == 1 && heard->sequence == 7));
  CHECK((heard->cause == ControlMessage::Kind::timeout && heard->text == "too late"));
  all[1].reset();
  for (const std::size_t rank : {0, 2}) {
    CHECK(eventually([&] { return all[rank]->has_left(1); }));
    CHECK(all[rank]->lost_ranks().empty());
    std::byte data{};
    const transport::RequestId request = all[rank]->receive(1, {}, nullptr, &data, 1);
    CHECK_THROWS_WITH(all[rank]->test(request), ContainsSubstring("has left the group"));
  }
}

TEST_CASE("messages that need no receive are ignored if their sender is not in the communicator") {
  using transport::TcpConnections;
  std::vector<std::shared_ptr<TcpConnections>> connections;
  Transports all;
  for (net::AddressBook& book : transport::form_group(3)) {
    const auto connector = std::make_shared<transport::Connector>(std::move(book), base::NetworkOptions{},
                                                                  base::Log(base::Level::error, "test"));
    connections.push_back(
        std::make_shared<TcpConnections>(std::make_shared<transport::ProcessWatch>(connector)));
    all.push_back(make_tcp_transport(connections.back()));
  }
  std::vector<std::future<std::unique_ptr<transport::Transport>>> splits;
  for (const auto& each : all)
    splits.push_back(std::async(std::launch::async, [&] { return each->split(each->rank() / 2, 0); }));
  Transports parts;
  for (auto& split : splits) parts.push_back(split.get());
  const std::uint64_t key = (connections[0]->next_number() - 1) << 40U;
  // The messages with the key 0 show that the others have arrived.
  for (const std::uint64_t each : {key, std::uint64_t{0}}) {
    for (const auto kind : {TcpConnections::Kind::user, TcpConnections::Kind::control})
      connections[2]->send(0, {.key = each, .kind = kind}, nullptr);
  }
  REQUIRE(eventually([&] { return connections[0]->take_control(0) != nullptr; }));
  CHECK_FALSE(parts[0]->take_message({}));
  CHECK_FALSE(parts[0]->receive_control());
  // The same message from a rank of the communicator is delivered.
  connections[1]->send(0, {.key = key, .kind = TcpConnections::Kind::user}, nullptr);
  CHECK(eventually([&] { return parts[0]->take_message({}).has_value(); }));
}

TEST_CASE("a connection moves to shared memory if there is some, and its messages stay in order") {
  const bool has_memory = GENERATE(true, false);
  const Rank sender = GENERATE(0, 1);
  Transports all = connect_transports(2, {}, has_memory ? 0 : 1000);
  transport::Transport& from = *all[static_cast<std::size_t>(sender)];
  transport::Transport& to = *all[static_cast<std::size_t>(1 - sender)];
  constexpr std::size_t bytes = 300'000;
  std::uint32_t sent = 0;
  std::uint32_t received = 0;
  const auto send = [&] {
    const std::vector data(bytes, static_cast<std::byte>(sent));
    const transport::RequestId id = from.send_message(to.rank(), sent++, data);
    from.keep_rest(id);
    return id;
  };
  const auto receive = [&] {
    while (const auto message = to.take_message({})) {
      REQUIRE(message->tag == received);
      REQUIRE(message->whole_bytes() == bytes);
      REQUIRE(std::cmp_equal(std::ranges::count(std::span(message->data.get(), message->bytes),
                                                static_cast<std::byte>(received)),
                             message->bytes));
      if (message->bytes_after == 0) ++received;
    }
    return received == sent;
  };
  const auto exchange = [&] {
    for (int i = 0; i < 20; ++i) send();
    REQUIRE(eventually([&] { return !from.take_message({}) && receive(); }));
  };
  exchange();  // the move happens between these messages, or soon after them
  exchange();
  const std::uint64_t before = bytes_in_sockets();
  exchange();
  CHECK((bytes_in_sockets() - before < bytes) == has_memory);

  // A complete send is delivered after the end of its sender.
  const transport::RequestId last = send();
  REQUIRE(eventually([&] {
    if (!has_memory) receive();  // a socket may be too small for it
    return from.test(last);
  }));
  all[static_cast<std::size_t>(sender)].reset();
  CHECK(eventually(receive));
}

TEST_CASE("the header does not shift a payload slightly against the usual alignments of large buffers") {
  for (const std::size_t offset : {0U, 16U, 32U, 64U}) CHECK(sizeof(TcpConnections::Header) >= offset + 32);
}

TEST_CASE("under MPI, a long message moves while either of its ranks waits outside tutti", "[real-time]") {
  const bool is_sender_absent = GENERATE(false, true);
  const Transports all = connect_transports(2, {}, {}, {}, [] {});
  std::vector<std::byte> data(40 << 20, std::byte{7});
  const transport::RequestId send = all[0]->send_message(1, 0, data);
  if (is_sender_absent) {
    all[0]->keep_rest(send);
    std::ranges::fill(data, std::byte{0});
  } else {
    REQUIRE(eventually([&] { return all[0]->test(send); }));
  }
  std::ptrdiff_t sevens = 0;
  CHECK(eventually([&] {
    while (const auto part = all[1]->take_message({}))
      sevens += std::ranges::count(std::span(part->data.get(), part->bytes), std::byte{7});
    return sevens == std::ssize(data);
  }));
}
