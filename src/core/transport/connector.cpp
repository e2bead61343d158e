#include "transport/connector.hpp"

#include <pthread.h>

#include <algorithm>
#include <csignal>
#include <exception>
#include <utility>

namespace tutti::transport {
namespace {

/// How long to retry after ECONNREFUSED. Meanwhile the failure detector may report the cause, or the peer may
/// connect to this rank instead.
constexpr Seconds refusal_limit{2};
/// How long to retry if the peer closes the connection, as it does during a simultaneous connect.
constexpr Seconds hang_up_limit{10};
/// Time after which a host that does not answer is logged.
constexpr Seconds silence_before_warning{6};

}  // namespace

Connector::Connector(AddressBook book, base::NetworkOptions options, base::Log log)
    : rank_(book.rank),
      contacts_(std::move(book.contacts)),
      credentials_(std::move(book.credentials)),
      options_(std::move(options)),
      log_(std::move(log)) {
  if (book.listener) listener_.emplace(std::move(book.listener), credentials_, log_);
}

Connector::~Connector() {
  {
    const std::scoped_lock lock(mutex_);
    stops_ = true;
  }
  wake();
  if (thread_.joinable()) thread_.join();
}

void Connector::wake() const {
  wake_.raise();
}

Connector::Client* Connector::client_for(Purpose purpose) const {
  const auto index = static_cast<std::size_t>(purpose);
  return index < clients_.size() ? clients_[index] : nullptr;
}

void Connector::set_client(Purpose purpose, Client* client) {
  clients_.at(static_cast<std::size_t>(purpose)) = client;
  for (Call& call : calls_) call.is_over = call.is_over || call.hello.purpose == purpose;
  // Until there is a client, callers wait in the backlog of the listener.
  if (listener_ && !thread_.joinable()) thread_ = std::thread([this] { run(); });
  wake();
}

Connector::Call* Connector::find(Purpose purpose, Rank peer, std::uint8_t lane) {
  const auto found = std::ranges::find_if(calls_, [&](const Call& call) {
    return !call.is_over && call.hello.purpose == purpose && call.hello.to == peer && call.hello.lane == lane;
  });
  return found == calls_.end() ? nullptr : &*found;
}

void Connector::connect(Purpose purpose, Rank peer, std::uint8_t lane, Seconds delay) {
  const Seconds begins = base::SteadyClock().now() + delay;
  if (Call* const known = find(purpose, peer, lane))
    known->begins = std::min(known->begins, begins);
  else
    calls_.push_back({.hello = {rank_, peer, size(), purpose, lane}, .begins = begins});
  wake();
}

void Connector::cancel(Purpose purpose, Rank peer) {
  for (Call& call : calls_)
    call.is_over = call.is_over || (call.hello.purpose == purpose && call.hello.to == peer);
}

void Connector::run() {
  // Signals belong to the threads of the program, which may block them only later, to wait for them.
  sigset_t all{};
  sigfillset(&all);
  pthread_sigmask(SIG_BLOCK, &all, nullptr);
  for (Poller poller;; poller.wait()) {
    const std::scoped_lock lock(mutex_);
    if (stops_) return;
    wake_.reset();
    poller.watch(wake_.descriptor());
    try {
      take_turn(poller);
    } catch (const std::exception& error) {  // mostly a lack of memory, which may pass
      log_.once(base::Level::warning, "cannot serve the connections to other ranks: {}", error.what());
      poller.wake_at(poller.now() + Seconds(0.1));
    }
  }
}

void Connector::take_turn(Poller& poller) {
  for (Caller& caller : listener_->advance(poller)) admit(std::move(caller));
  for (Call& call : calls_) advance(call, poller);
  for (Client* const client : clients_) {
    if (client != nullptr) client->serve(poller);
  }
  std::erase_if(calls_, [](const Call& call) { return call.is_over; });
}

void Connector::admit(Caller caller) {
  const auto [peer, to, group_size, purpose, lane] = caller.hello;
  Client* const client = client_for(purpose);
  const bool is_member = peer >= 0 && peer < size() && peer != rank_ && to == rank_ && group_size == size();
  if (client == nullptr || !is_member || !client->accepts(peer, lane)) return;
  if (Call* const own = find(purpose, peer, lane)) {
    if (peer < rank_ && own->dial && own->dial->has_greeted()) return;
    own->is_over = true;
  }
  listener_->welcome(*caller.stream);
  client->connected(peer, lane, std::move(caller.stream), false);
}

void Connector::advance(Call& call, Poller& poller) {
  if (call.is_over) return;
  if (poller.now() < call.begins) return poller.wake_at(call.begins);
  const Hello& hello = call.hello;
  Client& client = *client_for(hello.purpose);
  if (!call.dial) {
    call.dial.emplace(addresses_of(hello.to), credentials_, hello);
    call.last_answer = poller.now();
  }
  Dial& dial = *call.dial;
  if (std::unique_ptr<Stream> stream = dial.advance(poller)) {
    call.is_over = true;
    return client.connected(hello.to, hello.lane, std::move(stream), true);
  }
  if (dial.failures() > 0 && dial.has_tried_all() && !std::exchange(call.is_reported, true))
    client.is_failing(hello.to, hello.lane, dial.failure());
  if (call.is_over || !has_failed(call, poller)) return;
  call.is_over = true;
  client.unreachable(hello.to, hello.lane, dial.has_greeted() ? Dial::Failure::silent : dial.failure(),
                     dial.problem());
}

/// Returns whether a call that has not succeeded must be given up.
bool Connector::has_failed(Call& call, Poller& poller) {
  const Dial& dial = *call.dial;
  const Seconds now = poller.now();
  poller.wake_at(now + Seconds(1));
  const bool has_failed_again = std::exchange(call.failures, dial.failures()) != dial.failures();
  const bool is_silent = dial.failure() == Dial::Failure::silent;
  if (dial.is_acknowledged() || (has_failed_again && !is_silent)) call.last_answer = now;
  if (now - call.last_answer > silence_before_warning && !std::exchange(call.is_logged, true))
    log_(base::Level::warning,
         "rank {} ({}) does not answer a connection ({}); trying for {:g} s (TUTTI_HOST_TIMEOUT). If a "
         "firewall is "
         "between the hosts, open some ports and name them in TUTTI_PORTS; see also TUTTI_INTERFACE and "
         "TUTTI_ADDRESS",
         call.hello.to, contact(call.hello.to).location, dial.problem(), options_.host_timeout.count());
  // Retransmissions come at doubling intervals, so a hello may need twice the length of a partition.
  if (!has_failed_again) return dial.has_greeted() && now - call.last_answer > 2 * options_.host_timeout;
  // An attempt must have begun after the limit, so that a shorter partition is survived.
  if (is_silent) return dial.attempt_began() - call.last_answer > options_.host_timeout;
  if (!call.refused_since) call.refused_since = now;
  constexpr std::size_t min_attempts = 3;
  const Seconds limit = dial.failure() == Dial::Failure::hung_up ? hang_up_limit : refusal_limit;
  return dial.has_tried_all() && dial.failures() >= min_attempts && now - *call.refused_since > limit;
}

}  // namespace tutti::transport
