#include "bootstrap/rendezvous.hpp"

#include <unistd.h>

#include <algorithm>
#include <cstdint>
#include <future>
#include <latch>
#include <string>
#include <vector>

#include "net/handshake.hpp"
#include "net/tls.hpp"
#include "support/catch.hpp"
#include "support/folder.hpp"
#include "support/skip.hpp"
#include "unit/core/transport/group.hpp"

using namespace tutti;
using net::AddressBook;
using transport::MemoryStore;
using transport::participant;
using transport::start_rendezvous;

namespace {

/// Waits until rank 0 has published its address, and returns it.
net::Address endpoint(MemoryStore& store) {
  std::string stored;
  REQUIRE(transport::eventually([&] { return !(stored = store.functions().get("rank 0")).empty(); }));
  return {"127.0.0.1", net::Contact::decode(stored.substr(net::Credentials::token_size + 1)).port};
}

/// Listens on a port that Linux never chooses by itself, so that no other test gets it while it is released.
net::Socket listen_below_ephemeral_ports() {
  for (int port = 3000 + getpid() % 6000; port < 10'000; ++port) {
    try {
      return net::Socket::listen({"127.0.0.1", static_cast<std::uint16_t>(port)});
    } catch (const SystemError&) {
      continue;
    }
  }
  FAIL("no port is free");
  return {};
}

bool is_ready(const std::future<AddressBook>& rendezvous) {
  return rendezvous.wait_for(Seconds(0)) == std::future_status::ready;
}

/// Returns the connection, or null if the listener has refused it.
std::unique_ptr<net::Stream> call_once(const net::Address& address, const std::string& token,
                                       const net::Hello& hello) {
  const net::Credentials credentials{.token = token};
  net::Dial dial({address}, credentials, hello);
  for (net::Poller poller; dial.failures() == 0; poller.wait()) {
    if (auto stream = dial.advance(poller)) return stream;
  }
  return nullptr;
}

/// A rendezvous of 8 ranks, of which the test plays one. Rank 4 is the parent of 5 and 6, and 6 that of 7.
struct PlayedRank {
  static constexpr Rank size = 8;

  /// Returns when rank 0 has sent the new token.
  explicit PlayedRank(Rank played, Seconds timeout_of_rank_0 = Seconds(30)) {
    for (Rank rank = size - 1; rank >= 0; --rank) {
      if (rank == played) continue;
      others.push_back(
          start_rendezvous(store, participant(rank, size, {}, rank == 0 ? timeout_of_rank_0 : Seconds(30))));
    }
    const net::Address address = endpoint(store);
    old_token = store.functions().get("rank 0").substr(0, net::Credentials::token_size);
    stream = call_once(address, old_token, {.from = played, .size = size});
    REQUIRE(stream);
    stream->send_frame(contact.encode());
    std::string frame;
    REQUIRE(transport::eventually([&] {
      frame = stream->take_frame(1 << 20).value_or("m");
      return frame.front() != 'm';
    }));
    token = frame.substr(1, net::Credentials::token_size);
    content = frame.substr(1 + net::Credentials::token_size);
  }

  void check_books_of_others() {
    for (auto& other : others) {
      const AddressBook book = other.get();
      CHECK(book.credentials.token == token);
      CHECK(book.contacts.at(static_cast<std::size_t>(book.rank)).port == book.listener.local().port);
    }
  }

  MemoryStore store;
  std::vector<std::future<AddressBook>> others;
  net::Contact contact = net::Contact::of_this_process();
  net::Socket port = contact.listen("127.0.0.1", {});
  std::unique_ptr<net::Stream> stream;  ///< to rank 0
  std::string old_token;
  std::string token;
  std::string content;  ///< the address book, or the contact of the parent
};

}  // namespace

TEST_CASE("a rank gets the address book from its parent, which gives it to nobody else") {
  PlayedRank rank(7);
  const net::Address parent("127.0.0.1", net::Contact::decode(rank.content).port);
  const net::Hello hello{.from = 7, .to = 6, .size = 8};
  const net::Socket silent_stranger = net::Socket::connect(parent, Seconds(20));
  CHECK_FALSE(call_once(parent, rank.old_token, hello));
  CHECK_FALSE(call_once(parent, rank.token, {.from = 3, .to = 6, .size = 8}));
  const auto stream = call_once(parent, rank.token, hello);
  REQUIRE(stream);
  std::optional<std::string> book;
  REQUIRE(transport::eventually([&] { return (book = stream->take_frame(1 << 20)).has_value(); }));
  CHECK(book->ends_with(rank.content + '\n' + rank.contact.encode() + '\n'));
  rank.stream->send_frame("!");
  rank.check_books_of_others();
}

TEST_CASE("the address book gets past a rank that has ended or cannot be called") {
  PlayedRank rank(GENERATE(4, 6, 7));
  rank.port = {};
  if (GENERATE(false, true))
    rank.stream.reset();
  else
    rank.stream->send_frame("!");
  rank.check_books_of_others();
}

TEST_CASE("the address book gets past a rank that ends while it passes the book on") {
  PlayedRank rank(6);
  const net::Credentials credentials{.token = rank.token};
  net::Listener listener(std::move(rank.port), credentials, base::Log(base::Level::error, "test"));
  std::vector<net::Caller> children;
  for (net::Poller poller; (children = listener.advance(poller)).empty();) poller.wait();
  listener.welcome(*children.front().stream);
  children.front().stream->send("\1");
  children.clear();
  rank.stream.reset();
  rank.check_books_of_others();
}

TEST_CASE("all ranks name a frozen rank that holds up the address book, and none below it", "[slow]") {
  PlayedRank rank(4, Seconds(3));
  for (auto& other : rank.others)
    CHECK_THROWS_WITH(other.get(), ContainsSubstring("waiting for rank 4 to take the addresses"));
}

TEST_CASE("the address book travels down the tree with a secret", "[slow]") {
  skip_unless(net::PreSharedKey::available(), "the build has no OpenSSL");
  const Folder folder;
  const auto books = transport::form_group(
      4, {.secret_file = folder.write("secret", std::string(32, 's')), .encrypts = GENERATE(false, true)});
  for (const AddressBook& book : books)
    CHECK(books[3].contacts.at(static_cast<std::size_t>(book.rank)).port == book.listener.local().port);
}

TEST_CASE("ranks on one host learn the same addresses, which are all on loopback") {
  const std::vector<AddressBook> books = transport::form_group(5, {.interface = "no-such-interface"});
  for (const AddressBook& book : books) {
    CHECK(book.credentials.token == books[0].credentials.token);
    CHECK(book.listener.on_loopback());
    for (const AddressBook& other : books) {
      const net::Contact& known = book.contacts.at(static_cast<std::size_t>(other.rank));
      CHECK(known.port == other.listener.local().port);
      CHECK(known.hosts.empty());
    }
  }
}

TEST_CASE("a store may hold the key of an earlier attempt, or garbage, and rank 0 may come last", "[slow]") {
  MemoryStore store;
  const auto meet_again = [&store] {
    auto second = start_rendezvous(store, participant(1, 2));
    auto first = start_rendezvous(store, participant(0, 2));
    CHECK(first.get().credentials.token == second.get().credentials.token);
  };
  meet_again();
  const std::string stale = store.functions().get("rank 0");
  const net::Address old_address = endpoint(store);
  const net::Socket reservation = net::Socket::reserve(old_address, false);
  meet_again();
  for (const std::string& garbage : {std::string("127.0.0.1:9\nmachine\nnode7"), std::string(500, '[')}) {
    store.functions().put("rank 0", garbage);
    meet_again();
  }
  // The old rank 0 is frozen: its kernel accepts the connection, and nothing follows.
  net::Socket frozen = net::Socket::listen(old_address);
  store.functions().put("rank 0", stale);
  auto second = start_rendezvous(store, participant(1, 2));
  const net::Socket accepted = frozen.accept();
  const AddressBook first = start_rendezvous(store, participant(0, 2)).get();
  CHECK(first.credentials.token == second.get().credentials.token);
}

TEST_CASE("every rank that times out names the missing ones", "[slow]") {
  MemoryStore store;
  auto client = start_rendezvous(store, participant(2, 9));
  auto host = start_rendezvous(store, participant(0, 9, {}, Seconds(1.5)));
  CHECK_THROWS_WITH(host.get(), ContainsSubstring("waiting for ranks 1, 3-8 to join"));
  CHECK_THROWS_WITH(client.get(), ContainsSubstring("waiting for ranks 1, 3-8 to join"));
  MemoryStore empty;
  CHECK_THROWS_WITH(start_rendezvous(empty, participant(1, 2, {}, Seconds(0.1))).get(),
                    ContainsSubstring("rank 0 to publish its address"));
  CHECK_THROWS_AS(start_rendezvous(store, participant(1, 2, {}, Seconds(0.1))).get(), TimeoutError);
}

TEST_CASE("ranks may come twice, give up and come again, or have another size, and the group still forms") {
  MemoryStore store;
  auto host = start_rendezvous(store, participant(0, 3));
  endpoint(store);
  CHECK_THROWS_WITH(start_rendezvous(store, participant(1, 2)).get(),
                    ContainsSubstring("to be rank 1 of 2, but rank 0"));
  CHECK_THROWS_AS(start_rendezvous(store, participant(2, 3, {}, Seconds(0.3))).get(), TimeoutError);
  auto one = start_rendezvous(store, participant(1, 3));
  auto twin = start_rendezvous(store, participant(1, 3));
  REQUIRE(transport::eventually([&] { return is_ready(one) || is_ready(twin); }));
  if (is_ready(one)) std::swap(one, twin);
  CHECK_THROWS_WITH(twin.get(), ContainsSubstring("also claims to be rank 1"));
  const AddressBook last = start_rendezvous(store, participant(2, 3)).get();
  CHECK(host.get().contacts[1].port == one.get().listener.local().port);
}

TEST_CASE("strangers neither join nor delay a rendezvous, and its port is closed afterwards") {
  MemoryStore store;
  auto host = start_rendezvous(store, participant(0, 2));
  const net::Address address = endpoint(store);
  std::vector<net::Socket> strangers;
  for (int i = 0; i < 200; ++i) strangers.push_back(net::Socket::connect(address, Seconds(20)));
  for (const std::string& guess :
       {std::string(net::protocol_name) + std::string(48, 'a'), std::string(100, '\xff')}) {
    net::Socket stranger = net::Socket::connect(address, Seconds(20));
    stranger.send(std::as_bytes(std::span(guess)));
    std::byte answer{};
    CHECK_THROWS_AS(stranger.receive({&answer, 1}), PeerLostError);
  }
  const AddressBook client = start_rendezvous(store, participant(1, 2)).get();
  // The token in the store is of no use afterwards.
  CHECK(store.functions().get("rank 0").find(host.get().credentials.token) == std::string::npos);
  CHECK_THROWS_AS(net::Socket::connect(address, Seconds(20)), PeerLostError);
}

TEST_CASE("a writer of the store cannot make a rank send its own text to another service") {
  net::Contact service = net::Contact::of_this_process();
  net::Socket socket = service.listen("127.0.0.1", {});
  const auto is_called_with = [&](std::string token) {
    token.resize(net::Credentials::token_size, 'a');
    MemoryStore store;
    store.functions().put("rank 0", token + ' ' + service.encode());
    CHECK_THROWS_AS(start_rendezvous(store, participant(1, 2, {}, Seconds(0.2))).get(), TimeoutError);
    return static_cast<bool>(socket.try_accept());
  };
  CHECK_FALSE(is_called_with("\r\nFLUSHALL\r\n"));
  CHECK(is_called_with(""));
  service.hosts.assign(5, "10.0.0.1");
  CHECK_THROWS_AS(net::Contact::decode(service.encode()), InvalidArgument);
}

TEST_CASE("a rank with another secret or none is told so at once, and does not disturb the others") {
  skip_unless(net::PreSharedKey::available(), "the build has no OpenSSL");
  const Folder folder;
  const base::NetworkOptions right{.secret_file = folder.write("right", std::string(32, 'r'))};
  const base::NetworkOptions wrong{.secret_file = folder.write("wrong", std::string(32, 'w'))};
  const base::NetworkOptions plain{.secret_file = right.secret_file, .encrypts = false};
  const auto expect_refusal = [](const base::NetworkOptions& own,
                                 const std::vector<std::pair<base::NetworkOptions, std::string>>& others) {
    MemoryStore store;
    auto host = start_rendezvous(store, participant(0, 2, own));
    for (const auto& [options, reason] : others)
      CHECK_THROWS_WITH(start_rendezvous(store, participant(1, 2, options)).get(), ContainsSubstring(reason));
    const AddressBook client = start_rendezvous(store, participant(1, 2, own)).get();
    CHECK(client.credentials.token == host.get().credentials.token);
  };
  expect_refusal(
      right, {{{}, "it requires a secret"}, {wrong, "it has a different secret"}, {plain, "TUTTI_ENCRYPT"}});
  expect_refusal(plain, {{{}, "it requires a secret"}, {wrong, "it has a different secret"}});
  expect_refusal({}, {{right, "it has no secret"}});
}

TEST_CASE("a contact publishes no loopback address, and takes its port from the range") {
  using net::Contact;
  for (const char* host : {"127.0.0.1", "127.0.1.1", "::1", "localhost"}) CHECK(net::is_loopback(host));
  for (const char* host : {"", "128.0.0.1", "::2", "127.example.com"}) CHECK_FALSE(net::is_loopback(host));
  Contact contact = Contact::of_this_process();
  for (const char* interface : {"", "lo", "no-such-one,127.0.0.0/8"}) {
    contact.listen("", {.interface = interface});
    CHECK(std::ranges::none_of(contact.hosts, net::is_loopback));
  }
  CHECK_THROWS_WITH(contact.listen("", {.interface = "eth77", .interface_variable = "VARIABLE"}),
                    ContainsSubstring("VARIABLE='eth77'") && ContainsSubstring("its networks are"));
  const net::Socket first = contact.listen("", {.address = "gateway.example"});
  CHECK(Contact::decode(contact.encode()).hosts == std::vector<std::string>{"gateway.example"});
  const std::uint16_t taken = contact.port;
  CHECK_THROWS_WITH(contact.listen("", {.first_port = taken, .last_port = taken}),
                    ContainsSubstring("has no free port"));
}

TEST_CASE("of those who reserve a port at the same moment, one gets it", "[slow]") {
  const bool has_lingering_connection = GENERATE(false, true);
  net::Socket accepted;
  net::Socket client;
  net::Address address;
  {
    net::Socket listener = listen_below_ephemeral_ports();
    address = listener.local();
    if (has_lingering_connection) {
      client = net::Socket::connect(address, Seconds(60));
      accepted = listener.accept();
    }
  }
  const auto try_to_reserve = [&address](std::latch& start) {
    start.arrive_and_wait();
    try {
      return net::Socket::reserve(address, true);
    } catch (const SystemError&) {
      return net::Socket();
    }
  };
  int winners = 0;
  for (int round = 0; round < 2000; ++round) {
    std::latch start(2);
    auto other = std::async(std::launch::async, try_to_reserve, std::ref(start));
    const net::Socket sockets[] = {try_to_reserve(start), other.get()};
    REQUIRE_FALSE((sockets[0] && sockets[1]));
    for (const net::Socket& socket : sockets) {
      if (!socket || winners++ % 100 != 0) continue;
      CHECK_THROWS_WITH(net::Socket::connect(address, Seconds(60)), ContainsSubstring("refused"));
      socket.start_listening();
    }
  }
  CHECK(winners > 0);
}
