#include "transport/tcp_job.hpp"

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <functional>
#include <utility>

#include "base/error.hpp"
#include "base/named_options.hpp"
#include "base/wait.hpp"
#include "transport/store.hpp"
#include "transport/tcp_connections.hpp"
#include "transport/tcp_transport.hpp"

namespace tutti::transport {
namespace {

/// Implements Job with TCP connections.
class TcpJob final : public Job {
 public:
  /// `server` is the store of the job, if this process serves it.
  TcpJob(const Rendezvous& rendezvous, const JoinOptions& options, const base::Log& log,
         std::unique_ptr<StoreServer> server = nullptr)
      : server_(std::move(server)),
        connections_(std::make_shared<TcpConnections>(rendezvous, options, log)),
        transport_(make_tcp_transport(connections_)) {
    initialized_here_ = finalizes_ = true;
    level_ = ThreadLevel::serialized;
    library_ = "none";
    rank_ = rendezvous.rank;
    size_ = rendezvous.size;
    const std::vector<Rank>& machines = connections_->machines();
    node_ = machines[static_cast<std::size_t>(rank_)];
    ranks_here_ = static_cast<Rank>(std::ranges::count(machines, node_));
    rank_here_ = static_cast<Rank>(std::count(machines.begin(), machines.begin() + rank_, node_));
    const std::vector<base::ProcessorMask> masks = gather(base::usable_processor_mask());
    base::ProcessorMask here{};
    for (std::size_t rank = 0; rank < masks.size(); ++rank) {
      if (machines[rank] != node_) continue;
      std::ranges::transform(here, masks[rank], here.begin(), std::bit_or());
    }
    processors_here_ = base::count_of(here);
  }

  bool barrier_unless(const std::function<bool()>& stop) const override {
    std::vector<std::byte> arrived(static_cast<std::size_t>(size_));
    try {
      return gather_blocks(*transport_, {}, arrived, stop);
    } catch (const PeerLostError&) {
      return false;
    }
  }

  int smallest(int mine) const override { return std::ranges::min(gather(mine)); }

  std::string broadcast(const std::string& mine, Rank root) const override {
    std::string text = mine;
    text.resize(gather(mine.size())[static_cast<std::size_t>(root)]);
    if (text.empty()) return text;
    std::vector<RequestId> requests;
    for (Rank peer = 0; peer < size_; ++peer) {
      if (rank_ == root && peer != root)
        requests.push_back(transport_->send(peer, {}, nullptr, text.data(), text.size()));
    }
    if (rank_ != root) requests.push_back(transport_->receive(root, {}, nullptr, text.data(), text.size()));
    wait_for(*transport_, requests);
    return text;
  }

  std::unique_ptr<Transport> make_world_transport() const override { return transport_->split(0, rank_); }

  // A rank that waits in shared memory still takes messages, or their senders would wait for it. Once a
  // millisecond is enough for that, and does not slow the wait down.
  std::function<void()> poll() const override {
    return [connections = connections_, next = Seconds(0)]() mutable {
      const Seconds now = base::SteadyClock().now();
      if (now < next) return;
      next = now + Seconds(1e-3);
      try {
        connections->advance();
      } catch (
          const std::bad_alloc&) {  // NOLINT(bugprone-empty-catch): the receive of that message reports it
      }
    };
  }

  std::function<void(Seconds)> sleep() const override {
    return [connections = connections_](Seconds most) { connections->wait(most); };
  }

  void abort(int status) const override {
    std::fflush(nullptr);
    std::_Exit(status);
  }

 protected:
  std::vector<Rank> ended_ranks() const override { return connections_->ended(); }

 private:
  /// Returns the values of all ranks. Collective.
  template <class Value>
  std::vector<Value> gather(const Value& mine) const {
    std::vector<Value> all(static_cast<std::size_t>(size_), mine);
    gather_blocks(*transport_, {}, std::as_writable_bytes(std::span(all)));
    return all;
  }

  std::unique_ptr<StoreServer> server_;
  std::shared_ptr<TcpConnections> connections_;
  std::unique_ptr<Transport> transport_;  ///< only for the set-up and the end of the job
};

/// Returns the store that the variables of the launcher name.
base::Address store_address() {
  const std::string host = base::environment("MASTER_ADDR").value_or("");
  const std::string port = base::environment("MASTER_PORT").value_or("");
  base::Address address{host, 0};
  base::require(
      !host.empty() && base::read_number(port, address.port) && address.port > 0,
      "MASTER_ADDR='{}' and MASTER_PORT='{}': expected a host and a port, through which the processes of "
      "this job find each other",
      host, port);
  return address;
}

}  // namespace

std::unique_ptr<Job> join_job(const Rendezvous& rendezvous, const JoinOptions& options,
                              const base::Log& log) {
  return std::make_unique<TcpJob>(rendezvous, options, log);
}

std::unique_ptr<Job> start_tcp_job(const base::LaunchHint& hint, Seconds start_limit) {
  const Rank rank = hint.rank.value_or(0);
  const Rank size = hint.size.value_or(1);
  const base::Log log(base::Level::warning, fmt::format("rank {} of {}", rank, size));
  if (size == 1) return std::make_unique<TcpJob>(Rendezvous{}, JoinOptions{}, log);
  const base::Address address = store_address();
  std::unique_ptr<StoreServer> server;
  if (rank == 0 && !hint.serves_store)
    server = std::make_unique<StoreServer>(base::Address("*", address.port));
  const Seconds limit = start_limit > Seconds(0) ? start_limit : Seconds(300);
  StoreClient store(address, limit);
  // A launcher can restart processes, and a program can have several sessions one after another.
  const std::string attempt = base::environment("TORCHELASTIC_RESTART_COUNT").value_or("0");
  const auto session = store.add(fmt::format("tutti/{}/sessions of rank {}", attempt, rank), 1);
  const std::string prefix = fmt::format("tutti/{}/{}/", attempt, session);
  const Rendezvous rendezvous{
      .rank = rank,
      .size = size,
      .put = [&](const std::string& key, const std::string& value) { store.put(prefix + key, value); },
      .get = [&](const std::string& key) { return store.get(prefix + key); }};
  return std::make_unique<TcpJob>(
      rendezvous, JoinOptions{.common_host = address.host, .timeout = limit.count()}, log, std::move(server));
}

}  // namespace tutti::transport
