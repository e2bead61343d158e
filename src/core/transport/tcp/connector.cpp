#include "transport/tcp/connector.hpp"

#include <pthread.h>

#include <algorithm>
#include <csignal>
#include <exception>
#include <utility>

#include "base/inherited_rank.hpp"

namespace tutti::transport {
namespace {

/// How long to retry after ECONNREFUSED. Meanwhile the failure detector may report the cause, or the peer may
/// connect to this rank instead.
constexpr Seconds refusal_timeout{2};
/// How long to retry if the peer closes the connection, as it does during a simultaneous connect.
constexpr Seconds hang_up_timeout{10};
/// Time after which a host that does not answer is logged.
constexpr Seconds silence_before_warning{6};

/// A group encrypts all of its connections or none, which every rank decides alike from the address book.
net::Credentials with_encryption_for(const std::vector<net::Contact>& group, net::Credentials credentials) {
  if (credentials.encrypts_if_public && net::crosses_public_network(group)) credentials.encrypts = true;
  return credentials;
}

}  // namespace

Connector::Connector(net::AddressBook book, base::NetworkOptions options, base::Log log)
    : rank_(book.rank),
      contacts_(std::move(book.contacts)),
      credentials_(with_encryption_for(contacts_, std::move(book.credentials))),
      options_(std::move(options)),
      log_(std::move(log)) {
  if (book.listener) listener_.emplace(std::move(book.listener), credentials_, log_);
}

Connector::~Connector() {
  {
    const std::scoped_lock lock(mutex_);
    is_stopping_ = true;
  }
  wake();
  if (thread_.joinable()) thread_.join();
}

void Connector::wake() const {
  wake_.raise();
}

Connector::Client* Connector::client_for(net::Purpose purpose) const {
  const auto index = static_cast<std::size_t>(purpose);
  return index < clients_.size() ? clients_[index] : nullptr;
}

void Connector::set_client(net::Purpose purpose, Client* client) {
  clients_.at(static_cast<std::size_t>(purpose)) = client;
  for (Outgoing& outgoing : outgoing_)
    outgoing.is_done = outgoing.is_done || outgoing.hello.purpose == purpose;
  // Until there is a client, callers wait in the backlog of the listener.
  if (listener_ && !thread_.joinable()) thread_ = std::thread([this] { run(); });
  wake();
}

Connector::Outgoing* Connector::find(net::Purpose purpose, Rank peer, std::uint8_t number) {
  const auto found = std::ranges::find_if(outgoing_, [&](const Outgoing& outgoing) {
    return !outgoing.is_done && outgoing.hello.purpose == purpose && outgoing.hello.to == peer &&
           outgoing.hello.connection == number;
  });
  return found == outgoing_.end() ? nullptr : &*found;
}

void Connector::connect(net::Purpose purpose, Rank peer, std::uint8_t number, Seconds delay) {
  const Seconds start_time = base::SteadyClock().now() + delay;
  if (Outgoing* const known = find(purpose, peer, number))
    known->start_time = std::min(known->start_time, start_time);
  else
    outgoing_.push_back({.hello = {rank_, peer, size(), purpose, number}, .start_time = start_time});
  wake();
}

void Connector::cancel(net::Purpose purpose, Rank peer) {
  for (Outgoing& outgoing : outgoing_)
    outgoing.is_done = outgoing.is_done || (outgoing.hello.purpose == purpose && outgoing.hello.to == peer);
}

void Connector::run() {
  // Signals belong to the threads of the program, which may block them only later, to wait for them.
  sigset_t all{};
  sigfillset(&all);
  pthread_sigmask(SIG_BLOCK, &all, nullptr);
  pthread_setname_np(pthread_self(), base::connected_thread_name);
  for (net::Poller poller;; poller.wait()) {
    const std::scoped_lock lock(mutex_);
    if (is_stopping_) return;
    wake_.reset();
    poller.watch(wake_.descriptor());
    try {
      run_once(poller);
    } catch (const std::exception& error) {  // usually out of memory, which may pass
      log_.once(base::Level::warning, "cannot serve the connections to other ranks: {}", error.what());
      poller.wake_at(poller.now() + Seconds(0.1));
    }
  }
}

void Connector::run_once(net::Poller& poller) {
  for (net::Caller& caller : listener_->advance(poller)) admit(std::move(caller));
  for (Outgoing& outgoing : outgoing_) advance(outgoing, poller);
  for (Client* const client : clients_) {
    if (client != nullptr) client->serve(poller);
  }
  std::erase_if(outgoing_, [](const Outgoing& outgoing) { return outgoing.is_done; });
}

void Connector::admit(net::Caller caller) {
  const auto [peer, to, group_size, purpose, number] = caller.hello;
  Client* const client = client_for(purpose);
  const bool is_in_group = peer >= 0 && peer < size() && peer != rank_ && to == rank_ && group_size == size();
  if (client == nullptr || !is_in_group || !client->accepts(peer, number)) return;
  if (Outgoing* const own = find(purpose, peer, number)) {
    const bool own_attempt_wins = peer < rank_ && own->dial && own->dial->has_greeted();
    if (own_attempt_wins) return;
    own->is_done = true;
  }
  listener_->welcome(*caller.stream);
  client->connected(peer, number, std::move(caller.stream), false);
}

void Connector::advance(Outgoing& outgoing, net::Poller& poller) {
  if (outgoing.is_done) return;
  if (poller.now() < outgoing.start_time) return poller.wake_at(outgoing.start_time);
  const net::Hello& hello = outgoing.hello;
  Client& client = *client_for(hello.purpose);
  if (!outgoing.dial) {
    outgoing.dial.emplace(addresses_of(hello.to), credentials_, hello);
    outgoing.last_answer = poller.now();
  }
  net::Dial& dial = *outgoing.dial;
  if (std::unique_ptr<net::Stream> stream = dial.advance(poller)) {
    outgoing.is_done = true;
    return client.connected(hello.to, hello.connection, std::move(stream), true);
  }
  if (dial.failures() > 0 && dial.has_tried_all() && !std::exchange(outgoing.is_reported, true))
    client.is_failing(hello.to, hello.connection, dial.failure());
  if (outgoing.is_done || !has_failed(outgoing, poller)) return;
  outgoing.is_done = true;
  client.unreachable(hello.to, hello.connection,
                     dial.has_greeted() ? net::Dial::Failure::silent : dial.failure(), dial.problem());
}

/// Returns whether to stop retrying.
bool Connector::has_failed(Outgoing& outgoing, net::Poller& poller) {
  const net::Dial& dial = *outgoing.dial;
  const Seconds now = poller.now();
  poller.wake_at(now + Seconds(1));
  const bool has_failed_again = std::exchange(outgoing.failures, dial.failures()) != dial.failures();
  const bool is_silent = dial.failure() == net::Dial::Failure::silent;
  if (dial.is_acknowledged() || (has_failed_again && !is_silent)) outgoing.last_answer = now;
  if (now - outgoing.last_answer > silence_before_warning &&
      silent_stacks_.insert(contact(outgoing.hello.to).stack).second)
    log_(base::Level::warning,
         "rank {} ({}) does not answer a connection ({}); trying for {:g} s (TUTTI_HOST_TIMEOUT). If a "
         "firewall is between the nodes, open some ports and name them in TUTTI_PORTS; see also "
         "TUTTI_INTERFACE and TUTTI_ADDRESS",
         outgoing.hello.to, contact(outgoing.hello.to).location, dial.problem(),
         options_.host_timeout.count());
  // Retransmissions come at doubling intervals, so a hello may need twice the length of a partition.
  if (!has_failed_again) return dial.has_greeted() && now - outgoing.last_answer > 2 * options_.host_timeout;
  // An attempt must have begun after the limit, so that a shorter partition is survived.
  if (is_silent) return dial.attempt_began() - outgoing.last_answer > options_.host_timeout;
  if (!outgoing.refused_since) outgoing.refused_since = now;
  constexpr std::size_t min_attempts = 3;
  const bool is_listening =
      dial.failure() == net::Dial::Failure::hung_up || dial.failure() == net::Dial::Failure::foreign;
  const Seconds timeout = is_listening ? hang_up_timeout : refusal_timeout;
  return dial.has_tried_all() && dial.failures() >= min_attempts && now - *outgoing.refused_since > timeout;
}

}  // namespace tutti::transport
