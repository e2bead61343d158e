#include "support/simulation.hpp"

#include <fmt/format.h>

#include <algorithm>
#include <condition_variable>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <thread>
#include <tuple>
#include <utility>

#include "base/error.hpp"
#include "base/random.hpp"
#include "collectives/communicator/state.hpp"
#include "support/loopback.hpp"
#include "support/skip.hpp"

namespace tutti {
namespace {

using virtual_time::elapsed;

/// Lets threads sleep until something happens. Since they are never preempted, no wakeup can be missed
/// between the check of a condition and the sleep.
class Doorbell {
 public:
  void sleep(Seconds timeout) {
    std::unique_lock lock(mutex_);
    signal_.wait_for(lock, timeout);
  }

  void ring() { signal_.notify_all(); }

 private:
  std::mutex mutex_;
  std::condition_variable signal_;
};

/// What wakes each progress engine. An entry outlives its engine, until a later engine has the same address.
Doorbell& doorbell_of(const collectives::ProgressEngine* engine) {
  static std::map<const collectives::ProgressEngine*, Doorbell> doorbells;
  return doorbells[engine];
}

/// The links between the ranks, which all their communicators share.
class SimulatedNetwork {
 public:
  SimulatedNetwork(Rank ranks, const SimulationOptions& options)
      : engines(static_cast<std::size_t>(ranks)),
        random_(options.seed, 1),
        jitter_(options.jitter),
        latencies_(options.latencies),
        seconds_per_byte_(options.seconds_per_byte),
        added_delay_(options.added_delay),
        links_(options.links),
        inner_seconds_per_byte_(options.inner_seconds_per_byte),
        links_free_at_(engines.size()),
        last_arrivals_(engines.size() * engines.size()) {
    latencies_.resize(engines.size());
  }

  /// Calls `deliver` when a message that is sent now arrives, and wakes the receiver as a socket would.
  void carry(Rank sender, Rank receiver, std::size_t bytes, std::function<void()> deliver) {
    const auto from = static_cast<std::size_t>(sender);
    const auto to = static_cast<std::size_t>(receiver);
    const Seconds latency = std::max(latencies_[from], latencies_[to]) * (1 + jitter_ * random_.unit()) +
                            (added_delay_ ? added_delay_() : Seconds(0));
    Seconds& arrival = last_arrivals_[from * engines.size() + to];
    if (has_shared_links() && links_[from] == links_[to]) {
      arrival = std::max(arrival, elapsed()) + Seconds(inner_seconds_per_byte_ * static_cast<double>(bytes));
    } else {
      Seconds& departure = links_free_at_[has_shared_links() ? static_cast<std::size_t>(links_[from]) : from];
      departure = std::max(departure, elapsed()) +
                  Seconds(seconds_per_byte_ ? seconds_per_byte_() * static_cast<double>(bytes) : 0);
      arrival = std::max(arrival, departure + latency);  // messages stay in order
    }
    deliveries_.emplace(arrival, [this, to, deliver = std::move(deliver)] {
      deliver();
      doorbell_of(engines[to]).ring();
    });
    if (deliveries_.begin()->first == arrival) doorbell_.ring();
  }

  /// Delivers messages until all ranks have ended. Messages with the same arrival time keep their order.
  void deliver_messages() {
    virtual_time::exempt_from_stalls();
    while (ended_ < engines.size()) {
      const Seconds wait = deliveries_.empty() ? Seconds(1) : deliveries_.begin()->first - elapsed();
      if (wait > Seconds(0))
        doorbell_.sleep(wait);
      else
        deliveries_.extract(deliveries_.begin()).mapped()();
    }
  }

  void note_end_of_rank() {
    ++ended_;
    doorbell_.ring();
  }

  bool has_shared_links() const { return !links_.empty(); }

  /// Lets the other threads run, although a rank holds its progress lock.
  void yield(Rank rank) TUTTI_THREAD_ATTRIBUTE(no_thread_safety_analysis) {
    base::Mutex& lock = engines[static_cast<std::size_t>(rank)]->lock();
    lock.unlock();
    std::this_thread::sleep_for(Seconds(0.001));
    lock.lock();
  }

  std::vector<collectives::ProgressEngine*> engines;  ///< of each rank; null until it has started

 private:
  base::Random random_;
  double jitter_;
  std::vector<Seconds> latencies_;
  std::function<double()> seconds_per_byte_;
  std::function<Seconds()> added_delay_;
  std::vector<Rank> links_;
  double inner_seconds_per_byte_;
  std::vector<Seconds> links_free_at_;  ///< for each sender
  std::vector<Seconds> last_arrivals_;  ///< for each pair of ranks
  std::multimap<Seconds, std::function<void()>> deliveries_;
  Doorbell doorbell_;
  std::size_t ended_ = 0;
};

/// The endpoints of a communicator. They outlive it, so that the last messages of a rank still arrive.
struct SimulatedGroup {
  explicit SimulatedGroup(std::vector<Rank> of_world)
      : ranks(std::move(of_world)),
        loopback(make_loopback(static_cast<Rank>(ranks.size()), Protocol::eager)) {}

  Rank index_of(Rank rank) const { return static_cast<Rank>(std::ranges::find(ranks, rank) - ranks.begin()); }

  void lose(Rank rank, const std::string& reason) {
    if (index_of(rank) == std::ssize(ranks)) return;
    abort_loopback(*loopback.hub, index_of(rank), reason);
    for (const auto& [number, split] : splits) {
      for (const auto& [color, part] : split.parts) part->lose(rank, reason);
    }
  }

  struct Split {
    std::set<std::tuple<int, int, Rank>> callers;          ///< color, key and rank
    std::map<int, std::unique_ptr<SimulatedGroup>> parts;  ///< by color
  };

  std::vector<Rank> ranks;  ///< all ranks here are numbered as in the world
  Loopback loopback;
  std::map<std::size_t, Split> splits;
};

/// Delays the messages of collectives on their way to the loopback transport. A send completes at once, as
/// if a socket had buffered it.
class SimulatedTransport final : public transport::Transport {
 public:
  using RequestId = transport::RequestId;

  SimulatedTransport(SimulatedNetwork& network, SimulatedGroup& group, Rank rank)
      : network_(network), group_(group), below_(*group.loopback.endpoints[static_cast<std::size_t>(rank)]) {}

  std::string_view name() const override { return "simulated"; }

  Rank rank() const override { return below_.rank(); }

  Rank size() const override { return below_.size(); }

  RequestId send(Rank peer, transport::Tag tag, const transport::Signature* opening, const void* data,
                 std::size_t bytes) override {
    count_sent(peer, bytes);
    const auto* const first = static_cast<const std::byte*>(data);
    network_.carry(
        in_world(rank()), in_world(peer), bytes,
        [&below = below_, peer, tag, copy = std::vector(first, first + bytes),
         signature = opening != nullptr ? std::optional(*opening) : std::nullopt] {
          try {
            below.test(below.send(peer, tag, signature ? &*signature : nullptr, copy.data(), copy.size()));
          } catch (const Error&) {  // NOLINT(bugprone-empty-catch): the receiver is lost, or reports it
          }
        });
    return sent;
  }

  RequestId receive(Rank peer, transport::Tag tag, const transport::Signature* opening, void* data,
                    std::size_t bytes) override {
    return below_.receive(peer, tag, opening, data, bytes);
  }

  bool test(RequestId id) override { return id == sent || below_.test(id); }

  bool cancel(RequestId id) noexcept override { return id == sent || below_.cancel(id); }

  RequestId send_message(Rank peer, std::uint32_t tag, std::span<const std::byte> data) override {
    return below_.send_message(peer, tag, data);
  }

  std::optional<transport::UserMessage> take_message(std::optional<Rank> awaited) override {
    return below_.take_message(awaited);
  }

  /// Control messages take no time, and wake nobody.
  void send_control(const transport::ControlMessage& message) noexcept override {
    below_.send_control(message);
  }

  std::optional<transport::ControlMessage> receive_control() override { return below_.receive_control(); }

  /// A copy does not wait for the colors of the other ranks, so it needs no care for ranks that fail.
  std::unique_ptr<Transport> split(int color, int key, Seconds /*timeout*/) override {
    SimulatedGroup::Split& split = group_.splits[splits_++];
    std::vector<Rank> ranks;
    if (network_.has_shared_links()) {
      split.callers.emplace(color, key, in_world(rank()));
      while (std::ssize(split.callers) < size()) network_.yield(in_world(rank()));
      for (const auto& [its_color, its_key, caller] : split.callers) {
        if (its_color == color) ranks.push_back(caller);
      }
    } else {
      base::require(color == 0 && key == rank(), "a simulated communicator can only be split into a copy");
      ranks = group_.ranks;
    }
    std::unique_ptr<SimulatedGroup>& part = split.parts[color];
    if (!part) part = std::make_unique<SimulatedGroup>(ranks);
    return std::make_unique<SimulatedTransport>(network_, *part, part->index_of(in_world(rank())));
  }

  std::string describe(Rank peer) const override { return fmt::format("rank {} (simulated)", peer); }

 private:
  static constexpr RequestId sent = ~RequestId{0};

  Rank in_world(Rank peer) const { return group_.ranks[static_cast<std::size_t>(peer)]; }

  SimulatedNetwork& network_;
  SimulatedGroup& group_;
  Transport& below_;
  std::size_t splits_ = 0;
};

std::shared_ptr<collectives::Runtime> simulated_runtime(Seconds timeout) {
  auto runtime = std::make_shared<collectives::Runtime>();
  runtime->options.timeout = timeout;
  runtime->log = base::Log(base::Level::error, "tutti");
  // One spin lets a pass that has made progress be followed by the next one at once. Messages wake the
  // engine, so it can poll rarely, which keeps the simulation fast.
  const base::BackoffLimits limits{
      .spins = 1, .first_sleep = Seconds(0.001), .longest_sleep = simulated_poll_interval};
  runtime->progress =
      std::make_shared<collectives::ProgressEngine>(limits, collectives::ProgressMode::background_thread);
  runtime->progress->set_sleep(
      [&doorbell = doorbell_of(runtime->progress.get())](Seconds time) { doorbell.sleep(time); });
  return runtime;
}

}  // namespace

std::vector<std::string> simulated_errors(Rank ranks, const SimulationOptions& options,
                                          const std::function<void(Communicator&)>& body) {
  skip_in_real_time();
  virtual_time::start({.seed = options.seed,
                       .longest_stall = options.longest_stall,
                       .wakeups_per_stall = 50,
                       .preempts = false,
                       .limit = Seconds(300)});
  SimulatedNetwork network(ranks, options);
  SimulatedGroup group(collectives::all_ranks(ranks));
  std::vector<std::string> errors(static_cast<std::size_t>(ranks));
  const auto run_rank = [&](Rank rank) {
    const auto index = static_cast<std::size_t>(rank);
    try {
      auto runtime = simulated_runtime(options.timeout);
      if (options.measured_seconds_per_byte > 0)
        runtime->node_link = schedule::LinkCost{.seconds_per_byte = options.measured_seconds_per_byte};
      network.engines[index] = runtime->progress.get();
      Communicator world(std::make_shared<collectives::CommunicatorState>(
          std::move(runtime), std::make_unique<SimulatedTransport>(network, group, rank)));
      body(world);
    } catch (const std::exception& error) {
      errors[index] = error.what();
      group.lose(rank, fmt::format("rank {} is gone: {}", rank, error.what()));
    }
    network.note_end_of_rank();
  };
  std::vector<std::thread> threads;
  for (Rank rank = 0; rank < ranks; ++rank) threads.emplace_back(run_rank, rank);
  network.deliver_messages();
  for (std::thread& thread : threads) thread.join();
  return errors;
}

void run_simulated(Rank ranks, const SimulationOptions& options,
                   const std::function<void(Communicator&)>& body) {
  const std::vector<std::string> errors = simulated_errors(ranks, options, body);
  std::string all;
  for (std::size_t rank = 0; rank < errors.size(); ++rank) {
    if (!errors[rank].empty())
      all += fmt::format("{}rank {}: {}", all.empty() ? "" : "\n", rank, errors[rank]);
  }
  if (!all.empty()) throw Error(all);
}

void spend(Communicator& world, Seconds duration) {
  std::this_thread::sleep_for(duration);
  // The engine should see the caller's result without waiting for its next poll.
  doorbell_of(collectives::state_of(world).runtime().progress.get()).ring();
}

void spend_until(Communicator& world, const std::function<bool()>& condition) {
  while (!condition()) spend(world, Seconds(0.001));
}

}  // namespace tutti
