// Gives the start of a group any messages: those of clients to rank 0, those of rank 0 to a client, the
// invitation, and the answers of the store. The result must be a complete address book or an exception of
// tutti, and real clients must still be able to form a group afterwards.
#include "bootstrap/rendezvous.hpp"

#include <algorithm>
#include <array>
#include <future>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "bootstrap/store.hpp"
#include "network.hpp"

namespace tutti::fuzz {
namespace {

using net::AddressBook;
using net::Contact;
using net::Credentials;
using net::Stream;

enum Side : std::uint8_t { host, client, invitation, store, sides };

/// An action is one of these, plus `actions` times the number of a connection.
enum Action : std::uint8_t { send_frame, send_bytes, greet, hang_up, actions };

constexpr Rank size = 3;

bootstrap::Participant participant(Rank rank, Seconds timeout = Seconds(300)) {
  return {.rank = rank, .size = size, .timeout = timeout, .log = quiet_log(), .is_single_host = true};
}

Contact contact(std::uint16_t port) {
  static const Contact self = Contact::of_this_process();
  Contact result = self;
  result.location = "node7, pid 4711";
  result.local_host = "127.0.0.1";
  result.hosts = {"127.0.0.1"};
  result.port = port;
  return result;
}

/// The network namespace has another name in each run, so inputs say HERE instead.
std::string localized(std::string text) {
  constexpr std::string_view here = "HERE";
  if (const auto at = text.find(here); at != std::string::npos)
    text.replace(at, here.size(), contact(0).stack);
  return text;
}

void send_step(Stream& stream, const Step& step) {
  stream.send(step.action % actions == send_bytes ? step.bytes : frame(localized(step.bytes)));
}

void check_address_book(const AddressBook& book, Rank rank) {
  check(book.rank == rank && std::ssize(book.contacts) == size && book.listener &&
            book.credentials.token.size() == Credentials::token_size,
        "an address book is complete");
  for (const Contact& each : book.contacts)
    check(Contact::decode(each.encode()).encode() == each.encode(), "a contact can be passed on");
}

void test_host(const Input& input) {
  std::promise<std::string> published;
  const Rendezvous functions{
      .put = [&](const std::string& /*key*/, const std::string& value) { published.set_value(value); },
      .get = {}};
  auto rendezvous =
      std::async(std::launch::async, [&] { return rendezvous_through_store(participant(0), functions, ""); });
  const std::string stored = published.get_future().get();
  const Credentials invited{.token = stored.substr(0, Credentials::token_size)};
  const net::Address address("127.0.0.1", Contact::decode(stored.substr(Credentials::token_size + 1)).port);
  std::array<std::unique_ptr<Stream>, 3> streams;
  for (const Step& step : input.steps) {
    std::unique_ptr<Stream>& stream = streams[step.action / actions % streams.size()];
    if (step.action % actions == greet) {
      stream = call(address, invited, value_from<net::Hello>(step.bytes));
    } else if (step.action % actions == hang_up) {
      stream.reset();
    } else if (stream) {
      send_step(*stream, step);
      await_turn(address);
    }
  }
  // These calls are refused if the rendezvous has ended already.
  std::vector<std::unique_ptr<Stream>> real_clients;
  for (Rank rank = 1; rank < size; ++rank) {
    real_clients.push_back(call(address, invited, {.from = rank, .size = size}));
    if (real_clients.back()) real_clients.back()->send_frame(contact(1).encode());
  }
  // Rank 0 waits until each client has confirmed the book or has ended.
  const auto end_after_book = [](std::unique_ptr<Stream>& stream) {
    if (stream && stream->take_frame(1 << 20).value_or("").starts_with('g')) stream.reset();
  };
  for (std::unique_ptr<Stream>& stream : streams) stream.reset();
  while (rendezvous.wait_for(Seconds(1e-4)) != std::future_status::ready)
    std::ranges::for_each(real_clients, end_after_book);
  const AddressBook book = rendezvous.get();
  check_address_book(book, 0);
  check(std::ranges::count(book.contacts, 0, &Contact::port) == 0, "all ranks listen");
  check(book.credentials.token != invited.token, "the token in the store is of no use afterwards");
}

void test_client(const Input& input) {
  const Credentials own = credentials();
  net::Socket socket = listen_on_loopback();
  std::string stored = own.token + ' ' + contact(socket.local().port).encode();
  net::Listener listener(std::move(socket), own, quiet_log());
  // A client that has lost rank 0 asks the store again, and would wait for a new one.
  const Rendezvous functions{.put = {}, .get = [&](const std::string& /*key*/) {
                               if (stored.empty()) throw PeerLostError("the store has closed");
                               return std::exchange(stored, {});
                             }};
  const net::Interrupt has_ended;
  auto rendezvous = std::async(std::launch::async, [&] {
    try {
      check_address_book(rendezvous_through_store(participant(1), functions, ""), 1);
    } catch (const Error&) {
      has_ended.raise();
    }
  });
  std::vector<net::Caller> callers;
  for (net::Poller poller; (callers = listener.advance(poller)).empty(); poller.wait()) {
    if (rendezvous.wait_for(Seconds(0)) == std::future_status::ready) return rendezvous.get();
    poller.watch(has_ended.descriptor());
  }
  Stream& stream = *callers.front().stream;
  listener.welcome(stream);
  for (const Step& step : input.steps) send_step(stream, step);
  end_output(stream.socket());
  rendezvous.get();
}

void test_invitation(const Input& input) {
  const Rendezvous functions{.put = {},
                             .get = [&](const std::string& /*key*/) { return localized(input.joined()); }};
  try {
    // Without any time, the client reads the invitation, begins its call and gives up.
    rendezvous_through_store(participant(1, Seconds(0)), functions, "127.0.0.1");
    check(false, "there is no group without rank 0");
  } catch (const TimeoutError&) {
    // Whatever is in the store, a client waits for something better.
  }
}

void test_store(const Input& input) {
  net::Socket listener = listen_on_loopback();
  bootstrap::StoreClient client(listener.local(), Seconds(60), quiet_log());
  net::Socket server = listener.accept();
  const std::string answers = input.joined();
  send(server, answers);
  end_output(server);
  try {
    client.put("key", "value");
    for (int i = 0; i < 16; ++i)
      check(answers.find(client.find("key")) != std::string::npos, "a value is what the store has sent");
  } catch (const Error&) {
    // The answer was refused, or the store has ended.
  }
}

}  // namespace

std::vector<Input> examples() {
  isolate_network();
  const auto text_of = [](std::uint16_t port, const char* stack) {
    Contact each = contact(port);
    each.machine = "node7";
    each.stack = stack;
    return each.encode();
  };
  const auto hello = [](Rank rank) { return bytes_of(rank, Rank{0}, size); };
  const std::string token = credentials().token;
  const std::string table = text_of(1, "HERE") + '\n' + text_of(2, "far") + '\n' + text_of(3, "far") + '\n';
  constexpr std::uint8_t second = actions;
  return {{host,
           {{greet, hello(1)},
            {send_frame, text_of(0, "HERE")},
            {second + greet, hello(2)},
            {second + send_frame, text_of(2, "far")},
            {send_frame, text_of(1, "HERE")},
            {send_frame, "?"},
            {send_frame, "!"}}},
          {host, {{greet, hello(1)}, {send_bytes, frame(text_of(1, "far"))}, {hang_up}, {greet, hello(3)}}},
          {client, {{send_frame, "mrank 2"}, {send_frame, "l127.0.0.1"}, {send_frame, 'g' + token + table}}},
          {client,
           {{send_frame, "l127.0.0.1"},
            {send_frame, 'p' + token + text_of(1, "HERE")},
            {send_frame, 'g' + token + table}}},
          {client, {{send_bytes, frame("l")}, {send_frame, "rthe reason"}}},
          {client, {{send_frame, "trank 2"}}},
          {invitation, {{0, token + ' '}, {0, text_of(1, "HERE")}}},
          {invitation, {{0, token + '+'}, {0, text_of(1, "far")}}},
          {store, {{0, "\1"}, {0, bytes_of('\0', std::uint64_t{5}) + "value"}}}};
}

void run(const Input& input) {
  constexpr std::array tests{test_host, test_client, test_invitation, test_store};
  tests[input.setting % sides](input);
}

}  // namespace tutti::fuzz
