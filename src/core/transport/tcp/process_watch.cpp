#include "transport/tcp/process_watch.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <cerrno>
#include <cmath>
#include <cstring>
#include <mutex>
#include <utility>

namespace tutti::transport {
namespace {

/// The connection numbers of Purpose::watch: a link of the tree, and a probe that only tests whether a
/// process is alive.
constexpr std::uint8_t tree_connection = 0;
constexpr std::uint8_t probe_connection = 1;

constexpr std::size_t max_report_bytes = 16 << 10;

/// Time for the report that a process has ended, after a connection to it was reset.
constexpr Seconds reset_grace_period{2};

/// Time before a rank looks for a new parent. At the end of a job all ranks go within moments, and need none.
constexpr Seconds repair_delay{0.5};

/// Time between two calls of the function that after_loss() sets.
constexpr Seconds after_loss_interval{0.1};

/// A Loss as it is sent.
using LossRecord = std::array<std::int32_t, 3>;

std::string encode_loss(const Loss& loss) {
  const LossRecord record{loss.rank, loss.witness, static_cast<std::int32_t>(loss.kind)};
  return {reinterpret_cast<const char*>(record.data()), sizeof record};
}

std::optional<Loss> decode_loss(std::string_view bytes, Rank size) {
  LossRecord record{};
  if (bytes.size() != sizeof record) return std::nullopt;
  std::memcpy(record.data(), bytes.data(), sizeof record);
  const auto [rank, witness, kind] = record;
  const bool are_ranks = std::min(rank, witness) >= 0 && std::max(rank, witness) < size && rank != witness;
  if (!are_ranks || kind < 0 || kind > static_cast<std::int32_t>(Loss::Kind::corrupt)) return std::nullopt;
  return Loss{rank, witness, static_cast<Loss::Kind>(kind)};
}

}  // namespace

// A silent host is reported six intervals after the limit at the latest, and the kernel counts whole seconds.
ProcessWatch::ProcessWatch(std::shared_ptr<Connector> connector)
    : connector_(std::move(connector)),
      interval_(std::clamp(std::floor(connector_->options().host_timeout.count() / 50), 1.0, 3600.0)),
      parent_(net::parent_in_tree(connector_->rank())),
      is_lost_(static_cast<std::size_t>(connector_->size())) {
  const std::scoped_lock lock(connector_->mutex());
  connector_->set_client(net::Purpose::watch, this);
  if (parent_ < 0)
    startup_result_ = "";
  else
    connector_->connect(net::Purpose::watch, parent_, tree_connection);
}

ProcessWatch::~ProcessWatch() {
  const std::scoped_lock lock(connector_->mutex());
  stop();
}

void ProcessWatch::stop() {
  if (!std::exchange(is_watching_, false)) return;
  connector_->set_client(net::Purpose::watch, nullptr);
  links_.clear();
  suspects_.clear();
}

void ProcessWatch::leave() {
  const std::scoped_lock lock(connector_->mutex());
  send(Report::goodbye, {});
  stop();
}

std::string ProcessWatch::await_parent(Seconds timeout) {
  std::unique_lock lock(connector_->mutex());
  if (has_connected_.wait_for(lock, timeout, [this] { return startup_result_.has_value(); }))
    return startup_result_.value_or("");
  const Rank parent = net::parent_in_tree(connector_->rank());
  const std::vector<net::Address> addresses = connector_->addresses_of(parent);
  return fmt::format("rank {} ({}) has not answered at {} within {:g} s", parent,
                     connector_->contact(parent).location,
                     addresses.empty() ? "any address" : addresses.front().text(), timeout.count());
}

std::string ProcessWatch::outside_address() const {
  const std::vector<std::string>& own = connector_->contact(connector_->rank()).hosts;
  if (own.size() <= 1) return own.empty() ? "" : own.front();
  {
    const std::scoped_lock lock(connector_->mutex());
    for (const Link& link : links_) {
      if (!connector_->is_local(link.peer)) return link.stream->socket().local().host;
    }
  }
  // All neighbors in the tree are on this host.
  for (Rank peer = 0; peer < connector_->size(); ++peer) {
    const std::vector<std::string>& theirs = connector_->contact(peer).hosts;
    if (!connector_->is_local(peer) && !theirs.empty()) return net::outside_address_towards(theirs.front());
  }
  return "";
}

std::vector<Loss> ProcessWatch::losses() const {
  if (!has_losses()) return {};
  const std::scoped_lock lock(connector_->mutex());
  return losses_;
}

std::optional<Loss> ProcessWatch::loss_of(Rank rank) const {
  if (!is_lost_[static_cast<std::size_t>(rank)]) return std::nullopt;
  return *std::ranges::find(losses_, rank, &Loss::rank);
}

std::string ProcessWatch::describe_loss(Rank rank, std::string_view name) const {
  const std::scoped_lock lock(connector_->mutex());
  const Loss loss = loss_of(rank).value_or(Loss{});
  const std::string witness = fmt::format("the process ({})", connector_->contact(loss.witness).location);
  switch (loss.kind) {
    case Loss::Kind::ended: break;
    case Loss::Kind::silent:
      return fmt::format(
          "{} does not answer: no packet of its node has reached {} for {:g} s (TUTTI_HOST_TIMEOUT), so one "
          "of the two nodes is down, or the network or a firewall has cut it off",
          name, witness, connector_->options().host_timeout.count());
    case Loss::Kind::reset:
      return fmt::format(
          "connection reset between {} and {}; both may still be running, so check firewalls and NAT between "
          "them",
          name, witness);
    case Loss::Kind::stalled:
      return fmt::format(
          "the connection between {} and {} no longer delivers anything, although the nodes answer; check "
          "firewalls, NAT and the MTU between them",
          name, witness);
    case Loss::Kind::corrupt:
      return fmt::format("a message on the connection between {} and {} was forged or altered on its way",
                         name, witness);
  }
  return fmt::format("the process of {} has ended", name);
}

void ProcessWatch::after_loss(std::function<void()> check) {
  const std::scoped_lock lock(connector_->mutex());
  after_loss_ = std::move(check);
  connector_->wake();
}

bool ProcessWatch::accepts(Rank peer, std::uint8_t number) const {
  if (number == probe_connection) return true;
  const bool can_be_child = peer > connector_->rank();
  const bool is_linked = std::ranges::count(links_, peer, &Link::peer) > 0;
  return number == tree_connection && can_be_child && !is_linked;
}

void ProcessWatch::connected(Rank peer, std::uint8_t number, std::unique_ptr<net::Stream> stream,
                             bool is_outgoing) {
  if (number == probe_connection) return;
  if (!connector_->is_local(peer)) stream->socket().keep_alive(interval_, interval_);
  if (is_outgoing) stream->send_frame(std::string(1, static_cast<char>(Report::hello)));
  for (const Loss& loss : losses_) stream->send_frame(static_cast<char>(Report::loss) + encode_loss(loss));
  links_.push_back({.peer = peer, .stream = std::move(stream), .is_confirmed = is_outgoing});
  if (!is_outgoing || startup_result_) return;
  startup_result_ = "";
  has_connected_.notify_all();
}

void ProcessWatch::is_failing(Rank peer, std::uint8_t number, net::Dial::Failure failure) {
  // During startup, the parent may simply not be ready yet. Later, a refusal means that the process is gone.
  const bool is_starting = !startup_result_.has_value();
  if (failure != net::Dial::Failure::refused || is_starting) return;
  if (number == probe_connection) return report_loss(peer, Loss::Kind::ended);
  // The new parent has gone as well.
  connector_->cancel(net::Purpose::watch, peer);
  adopt_next_parent(Seconds(0));
}

void ProcessWatch::unreachable(Rank peer, std::uint8_t number, net::Dial::Failure failure,
                               const std::string& problem) {
  if (!startup_result_ && number == tree_connection) {
    startup_result_ =
        fmt::format("cannot connect to rank {} ({}): {}", peer, connector_->contact(peer).location, problem);
    return has_connected_.notify_all();
  }
  if (number == probe_connection) return;  // it may be behind NAT
  if (failure == net::Dial::Failure::silent) host_is_silent(peer);
  if (peer == parent_) adopt_next_parent(Seconds(0));
}

void ProcessWatch::adopt_next_parent(Seconds delay) {
  // Try rank - 1, rank - 2, ..., skipping lost ranks and the original parent. If none is left, this rank
  // becomes the root.
  const Rank first = net::parent_in_tree(connector_->rank());
  parent_ = parent_ == first ? connector_->rank() - 1 : parent_ - 1;
  while (parent_ >= 0 && (parent_ == first || is_lost_[static_cast<std::size_t>(parent_)])) --parent_;
  if (parent_ >= 0) connector_->connect(net::Purpose::watch, parent_, tree_connection, delay);
}

void ProcessWatch::serve(net::Poller& poller) {
  const Seconds now = poller.now();
  for (Link& link : links_) read(link);
  if (now >= next_check_) {
    next_check_ = now + interval_;
    for (const Link& link : links_) check(link.peer, *link.stream);
    // A suspect that has not been seen stalled for two checks has recovered.
    std::erase_if(suspects_,
                  [&](const auto& entry) { return now - entry.second.last_check > 2.5 * interval_; });
  }
  report_unexplained_resets(poller);
  drop_dead_links();
  for (const Link& link : links_) {
    link.stream->watch(poller);
    if (!connector_->is_local(link.peer)) poller.wake_at(next_check_);
  }
  if (!has_losses() || !after_loss_) return;
  after_loss_();
  poller.wake_at(now + after_loss_interval);
}

/// Reports the resets whose grace period is over. That has no effect if an exit was reported meanwhile.
void ProcessWatch::report_unexplained_resets(net::Poller& poller) {
  for (auto reset = reset_deadlines_.begin(); reset != reset_deadlines_.end();) {
    const auto [peer, deadline] = *reset;
    poller.wake_at(deadline);
    if (poller.now() < deadline) {
      ++reset;
      continue;
    }
    reset = reset_deadlines_.erase(reset);
    report_loss(peer, Loss::Kind::reset);
  }
}

/// A working link stays even if its peer is reported as lost: that rank may be alive, and needs the reports.
void ProcessWatch::drop_dead_links() {
  std::erase_if(links_, [this](const Link& link) {
    const auto loss = loss_of(link.peer);
    const bool is_silent = loss && loss->kind == Loss::Kind::silent;
    const bool is_closed = link.has_left || link.stream->end() != net::Stream::End::none;
    if (!is_silent && !is_closed) return false;
    if (link.peer == parent_) adopt_next_parent(repair_delay);
    return true;
  });
}

void ProcessWatch::read(Link& link) {
  link.stream->flush();
  while (const auto frame = link.stream->take_frame(max_report_bytes)) receive(link, *frame);
  if (link.stream->end() != net::Stream::End::none && link.is_confirmed && !link.has_left)
    connection_lost(link.peer, link.stream->end());
}

void ProcessWatch::receive(Link& link, std::string_view frame) {
  if (frame.empty()) return link.stream->reject();
  link.is_confirmed = true;
  const std::string_view content = frame.substr(1);
  switch (static_cast<Report>(frame.front())) {
    case Report::hello: return;
    case Report::goodbye: link.has_left = true; return;
    case Report::loss: {
      const std::optional<Loss> loss = decode_loss(content, connector_->size());
      if (!loss) break;
      if (record(*loss)) send(Report::loss, content, &link);
      return;
    }
    case Report::relayed:
      if (!receive_relayed_ || receive_relayed_(content)) send(Report::relayed, content, &link);
      return;
  }
  link.stream->reject();
}

void ProcessWatch::send(Report report, std::string_view content, const Link* except) {
  const std::string frame = std::string(1, static_cast<char>(report)).append(content);
  for (Link& link : links_) {
    if (&link == except) continue;
    link.stream->send_frame(frame);
    if (link.stream->has_output()) connector_->wake();
  }
}

void ProcessWatch::relay(std::string_view message) {
  send(Report::relayed, message.substr(0, max_report_bytes - 1));
}

void ProcessWatch::connection_lost(Rank peer, net::Stream::End end) {
  // Inside one kernel, nothing but the end of a process resets a connection.
  if (end == net::Stream::End::closed || (end == net::Stream::End::reset && connector_->is_local(peer)))
    return report_loss(peer, Loss::Kind::ended);
  if (end == net::Stream::End::timed_out) return report_loss(peer, Loss::Kind::silent);
  if (end != net::Stream::End::reset) return report_loss(peer, Loss::Kind::corrupt);
  reset_deadlines_.emplace(peer, base::SteadyClock().now() + reset_grace_period);
  connector_->wake();
}

/// Records a loss that this rank has found, and tells the others.
void ProcessWatch::report_loss(Rank peer, Loss::Kind kind) {
  const Loss loss{peer, connector_->rank(), kind};
  if (!record(loss)) return;
  send(Report::loss, encode_loss(loss));
  if (kind == Loss::Kind::ended) probe_neighbors_of(peer);
}

/// Returns false if the loss was already known.
bool ProcessWatch::record(Loss loss) {
  const Rank self = connector_->rank();
  // This rank is alive, so from its point of view the other end of the broken path is lost.
  if (loss.rank == self && loss.kind == Loss::Kind::ended) return false;
  if (loss.rank == self) std::swap(loss.rank, loss.witness);
  if (is_lost_[static_cast<std::size_t>(loss.rank)]) return false;
  const auto add = [&](Rank rank) {
    if (is_lost_[static_cast<std::size_t>(rank)]) return;
    losses_.push_back({rank, loss.witness, loss.kind});
    is_lost_[static_cast<std::size_t>(rank)] = true;
    if (rank != parent_) connector_->cancel(net::Purpose::watch, rank);
  };
  add(loss.rank);
  // The other ranks of a silent host may have no neighbor outside it.
  const bool is_host_lost = loss.kind == Loss::Kind::silent && !connector_->is_local(loss.rank);
  for (Rank rank = 0; is_host_lost && rank < connector_->size(); ++rank) {
    if (connector_->contact(rank).stack == connector_->contact(loss.rank).stack) add(rank);
  }
  has_losses_.store(true, std::memory_order_release);
  connector_->wake();
  return true;
}

/// Probes the parent and the children of a rank that has exited, since it may have been their only watcher.
void ProcessWatch::probe_neighbors_of(Rank ended) {
  const auto probe_rank = [this](Rank rank) {
    const bool is_watched = rank == connector_->rank() || std::ranges::count(links_, rank, &Link::peer) > 0;
    // The delay lets reports from that rank's own neighbors arrive first, which keeps losses in causal order.
    if (is_watching_ && !is_watched && !is_lost_[static_cast<std::size_t>(rank)])
      connector_->connect(net::Purpose::watch, rank, probe_connection, repair_delay);
  };
  if (ended > 0) probe_rank(net::parent_in_tree(ended));
  for (const Rank child : net::children_in_tree(ended, connector_->size())) probe_rank(child);
}

void ProcessWatch::check(Rank peer, const net::Stream& stream, bool is_behind_nat) {
  if (connector_->is_local(peer) || is_lost_[static_cast<std::size_t>(peer)]) return;
  const Seconds stalled = stream.socket().stalled_for();
  if (stalled < interval_) return;
  const Seconds now = base::SteadyClock().now();
  Suspect& suspect = suspects_.try_emplace(peer, Suspect{.since = now, .last_answer = now}).first->second;
  // Time without probes, as when this process was suspended, must not count against the peer.
  const bool has_missed_checks = now - suspect.last_check > 3 * interval_;
  if (has_missed_checks) suspect = {.since = now, .last_answer = now};
  // All stalled connections to a peer share one probe per interval.
  const bool is_probe_due = now - suspect.last_check > interval_ / 2;
  if (is_probe_due) {
    suspect.last_check = now;
    probe(peer, suspect);
  }
  const Seconds timeout = connector_->options().host_timeout + 2 * interval_;
  const bool is_host_silent = now - suspect.last_answer > timeout;
  const bool is_connection_dead = std::min(stalled, now - suspect.since) > 2 * timeout;
  if (is_host_silent && (is_connection_dead || !is_behind_nat)) return report_loss(peer, Loss::Kind::silent);
  if (is_connection_dead) report_loss(peer, Loss::Kind::stalled);
}

/// Reads the result of the last connection to a suspect, and begins the next one.
void ProcessWatch::probe(Rank peer, Suspect& suspect) {
  const int error = suspect.probe ? suspect.probe->socket().connect_result().value_or(ETIMEDOUT) : ETIMEDOUT;
  if (error == 0 || error == ECONNREFUSED) suspect.last_answer = suspect.last_check;
  suspect.probe.reset();
  const std::vector<net::Address> addresses = connector_->addresses_of(peer);
  if (addresses.empty()) return;
  try {
    suspect.probe = std::make_unique<net::Stream>(
        net::Socket::start_connect(addresses[suspect.probes++ % addresses.size()]));
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch): it counts as no answer
  }
}

}  // namespace tutti::transport
