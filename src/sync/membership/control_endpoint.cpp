#include "membership/control_endpoint.hpp"

#include <pthread.h>

#include <algorithm>
#include <csignal>
#include <utility>

#include "base/error.hpp"
#include "base/host.hpp"
#include "net/poller.hpp"

namespace tutti::membership {
namespace {

constexpr const char* loopback_host = "127.0.0.1";
/// The connection number of a probe from a process that has just written to the store.
constexpr std::uint8_t news_connection = 1;
/// A process that has not been probed for this long is forgotten.
constexpr Seconds target_lifetime{3600};

std::string route_towards(const std::string& host) {
  return host.empty() ? "" : net::outside_address_towards(host);
}

}  // namespace

ControlEndpoint::ControlEndpoint(std::string common_host, base::NetworkOptions options,
                                 net::Credentials credentials, base::Log log)
    : common_host_(std::move(common_host)),
      options_(std::move(options)),
      log_(std::move(log)),
      credentials_(std::move(credentials)),
      patience_(std::max(options_.host_timeout / 20, Seconds(0.1))),
      uploads_(interrupt_, options_.host_timeout),
      is_open_(credentials_.key.has_value()) {
  bind();
  thread_ = std::thread([this] { run(); });
}

ControlEndpoint::~ControlEndpoint() {
  close();
  thread_.join();
}

// ---- Ports

ControlEndpoint::Port ControlEndpoint::make_port(net::Contact& contact) const {
  Port port{.outside = std::make_unique<net::Stream>(is_open_ ? contact.listen(route_, options_)
                                                              : contact.reserve(route_, options_)),
            .loopback = std::make_unique<net::Stream>(net::Socket::listen({loopback_host, 0}))};
  port.numbers = {std::exchange(contact.port, 0), port.loopback->socket().local().port};
  return port;
}

void ControlEndpoint::bind() {
  listeners_.clear();
  control_ = {};
  group_ = {};
  route_ = route_towards(common_host_);
  networks_ = net::describe_networks();
  control_ = make_port(contact_);
  listen_on(control_.loopback);
  if (is_open_) listen_on(control_.outside);
}

void ControlEndpoint::listen_on(std::unique_ptr<net::Stream>& socket) {
  // Probes for an earlier owner of this port are normal, so refusals are not logged.
  listeners_.emplace_back(std::move(std::exchange(socket, nullptr)->socket()), credentials_, log_,
                          [](const std::string&, std::string_view) {});
  interrupt_.raise();
}

Entry ControlEndpoint::entry() const {
  const std::scoped_lock lock(mutex_);
  return {.name = name(),
          .contact = contact_,
          .control = control_.numbers,
          .group = group_.numbers,
          .is_open = is_open_};
}

void ControlEndpoint::open_for(const Entry& other) {
  const std::scoped_lock lock(mutex_);
  if (is_open_ || is_closed_ || other.contact.stack == contact_.stack) return;
  // Open the group port first, because a process may connect to it as soon as its probe has succeeded.
  for (const Port* const port : {&group_, &control_}) {
    if (port->outside) port->outside->socket().start_listening();
  }
  is_open_ = true;
  if (control_.outside) listen_on(control_.outside);
}

void ControlEndpoint::follow_address(bool all_networks) {
  const std::string route = route_towards(common_host_);
  const std::scoped_lock lock(mutex_);
  const bool has_changed = route.empty()
                               ? route_.empty() && all_networks && net::describe_networks() != networks_
                               : route != route_;
  if (has_changed && !is_closed_) bind();
}

void ControlEndpoint::close() {
  {
    const std::scoped_lock lock(mutex_);
    is_closed_ = true;
    listeners_.clear();
    control_ = {};
    group_ = {};
  }
  interrupt_.raise();
  has_event_.notify_all();
}

void ControlEndpoint::prepare_group_port() {
  const std::scoped_lock lock(mutex_);
  if (is_closed_)
    throw Error("this process has left the run for good; create a new Membership to join it again");
  net::Contact same = contact_;
  if (!group_.outside) group_ = make_port(same);
}

net::Socket ControlEndpoint::take_group_port(bool loopback) {
  const std::scoped_lock lock(mutex_);
  const Port port = std::exchange(group_, {});
  return port.outside ? std::move((loopback ? port.loopback : port.outside)->socket()) : net::Socket();
}

// ---- Probes

Liveness liveness_without_proof(bool is_accepted, bool was_refused, bool is_on_this_host) {
  if (is_accepted) return Liveness::mute;
  if (!was_refused) return Liveness::unreachable;
  return is_on_this_host ? Liveness::ended : Liveness::refused;
}

bool has_met_other_handshake(const net::Dial& dial) {
  return dial.failure() == net::Dial::Failure::foreign || dial.failure() == net::Dial::Failure::credentials;
}

std::vector<net::Address> control_addresses(const Entry& process, const net::Contact& from) {
  if (process.contact.stack == from.stack) return {{loopback_host, process.control.loopback}};
  std::vector<net::Address> addresses;
  for (const std::string& host : process.contact.hosts) {
    // Two nodes can have the same address on a private network, such as Docker's. Skip such an address, since
    // it leads back to this node.
    if (net::source_address_towards(host) != host) addresses.emplace_back(host, process.control.outside);
  }
  return addresses;
}

std::vector<net::Address> ControlEndpoint::all_addresses_of(const Entry& process) const {
  std::vector<net::Address> addresses = control_addresses(process, contact_);
  const auto known = targets_.find(process.name);
  if (known != targets_.end())
    std::stable_partition(addresses.begin(), addresses.end(),
                          [&](const net::Address& each) { return each.host == known->second.finding.host; });
  return addresses;
}

std::vector<net::Address> ControlEndpoint::addresses_of(const Entry& process) const {
  const std::scoped_lock lock(mutex_);
  return all_addresses_of(process);
}

void ControlEndpoint::probe(std::span<const Entry> processes, Seconds max_age, bool has_news) {
  const std::scoped_lock lock(mutex_);
  const Seconds now = base::SteadyClock().now();
  for (const Entry& process : processes) {
    if (process.name == name()) continue;
    Target& target = targets_.try_emplace(process.name, Target{.entry = process}).first->second;
    const bool has_moved = target.entry.contact.hosts != process.contact.hosts ||
                           target.entry.control.outside != process.control.outside ||
                           target.entry.control.loopback != process.control.loopback;
    if (has_moved) target = {.entry = process};
    const bool is_due = target.dials.empty() && (!target.ended || now - *target.ended >= max_age);
    if (is_due || has_news) start(target, has_news);
  }
}

void ControlEndpoint::probe_again(const Entry& process) {
  const std::scoped_lock lock(mutex_);
  Target& target = targets_.try_emplace(process.name, Target{.entry = process}).first->second;
  target.entry = process;
  target.finding.liveness = Liveness::unknown;
  start(target, false);
}

void ControlEndpoint::start(Target& target, bool has_news) {
  target.dials.clear();
  target.credentials = credentials_;
  target.credentials.token = target.entry.name;
  target.began = base::SteadyClock().now();
  target.was_refused = false;
  const net::Hello hello{.purpose = net::Purpose::probe,
                         .connection = has_news ? news_connection : std::uint8_t{0}};
  for (const net::Address& address : all_addresses_of(target.entry)) {
    target.dials.emplace_back(address.host, net::Dial({address}, target.credentials, hello));
    if (address.host == target.finding.host) break;  // a silent second address would delay a refusal
  }
  if (target.dials.empty()) {
    target.ended = target.began;
    report(target, Liveness::unreachable);
  }
  interrupt_.raise();
}

void ControlEndpoint::advance(Target& target, net::Poller& poller) {
  if (target.dials.empty()) return;
  const Seconds waited = poller.now() - target.began;
  bool is_proved = false;
  std::erase_if(target.dials, [&](std::pair<std::string, net::Dial>& attempt) {
    auto& [host, dial] = attempt;
    if (dial.advance(poller) != nullptr) {
      is_proved = true;
      target.finding.host = host;
      target.finding.duration = waited;
    }
    target.was_refused =
        target.was_refused || (dial.failures() > 0 && dial.failure() != net::Dial::Failure::silent);
    if (has_met_other_handshake(dial)) target.finding.has_other_handshake = true;
    return dial.failures() > 0;
  });
  const bool is_late = waited >= patience_;
  const bool is_accepted = !is_proved && is_late && std::ranges::any_of(target.dials, [](const auto& each) {
    return each.second.is_acknowledged();
  });
  if (!is_proved && !target.dials.empty()) {
    if (!is_late) return poller.wake_at(target.began + patience_);
    // Report the process as mute, but keep waiting for a late answer. The wait is limited, so that a node
    // that vanishes meanwhile is noticed.
    if (is_accepted && waited < 10 * patience_) {
      poller.wake_at(target.began + 10 * patience_);
      return report(target, Liveness::mute);
    }
  }
  target.dials.clear();
  target.ended = poller.now();
  if (is_proved) return report(target, Liveness::alive);
  const Liveness liveness =
      liveness_without_proof(is_accepted, target.was_refused, target.entry.contact.stack == contact_.stack);
  if (liveness == Liveness::unreachable) target.finding.host.clear();
  report(target, liveness);
}

void ControlEndpoint::report(Target& target, Liveness liveness) {
  if (std::exchange(target.finding.liveness, liveness) == liveness) return;
  ++events_.findings;
  has_event_.notify_all();
}

Finding ControlEndpoint::finding(const std::string& process) const {
  if (process == name()) return {.liveness = Liveness::alive};
  const std::scoped_lock lock(mutex_);
  const auto found = targets_.find(process);
  return found == targets_.end() ? Finding{} : found->second.finding;
}

void ControlEndpoint::forget() {
  const std::scoped_lock lock(mutex_);
  const Seconds now = base::SteadyClock().now();
  std::erase_if(targets_, [&](const auto& each) {
    return each.second.finding.liveness != Liveness::alive || now - each.second.began > target_lifetime;
  });
  for (auto& [process, target] : targets_) {
    target.dials.clear();
    target.ended.reset();
    target.finding.liveness = Liveness::unknown;
  }
}

// ---- Waiting

void ControlEndpoint::await_finding(Seen& seen, Seconds limit) {
  std::unique_lock lock(mutex_);
  has_event_.wait_for(lock, limit, [&] { return seen.findings != events_.findings; });
  seen = events_;
}

void ControlEndpoint::await_news(Seen& seen, Seconds limit) {
  std::unique_lock lock(mutex_);
  has_event_.wait_for(lock, limit, [&] { return seen.news != events_.news; });
  seen = events_;
}

void ControlEndpoint::wake() {
  const std::scoped_lock lock(mutex_);
  ++events_.news;
  has_event_.notify_all();
}

void ControlEndpoint::run() {
  base::mark_library_thread();
  sigset_t all{};
  sigfillset(&all);
  pthread_sigmask(SIG_BLOCK, &all, nullptr);
  for (net::Poller poller;; poller.wait()) {
    const std::scoped_lock lock(mutex_);
    if (is_closed_) return;
    interrupt_.reset();
    poller.watch(interrupt_.descriptor());
    try {
      run_once(poller);
    } catch (const std::exception& error) {  // usually out of memory, which may pass
      log_.once(base::Level::warning, "cannot answer the probes of other processes: {}", error.what());
      poller.wake_at(poller.now() + Seconds(0.1));
    }
  }
}

void ControlEndpoint::run_once(net::Poller& poller) {
  for (net::Listener& listener : listeners_) {
    for (net::Caller& caller : listener.advance(poller)) {
      listener.welcome(*caller.stream);
      if (caller.hello.purpose == net::Purpose::download) {
        uploads_.accept(std::move(caller.stream));
      } else if (caller.hello.purpose == net::Purpose::status) {
        Activity now = activity_.read();
        now.is_uploading = uploads_.has_readers();
        caller.stream->send_frame(now.encode());  // it fits into the buffer of a new socket
      } else if (caller.hello.connection == news_connection) {
        ++events_.news;
        has_event_.notify_all();
      }
    }
  }
  for (auto& [process, target] : targets_) advance(target, poller);
  uploads_.serve(poller);
}

}  // namespace tutti::membership
