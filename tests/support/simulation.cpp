#include "support/simulation.hpp"

#include <cxxabi.h>
#include <fmt/format.h>
#include <sys/mman.h>

#include <algorithm>
#include <cstring>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <tuple>
#include <utility>

#include "base/error.hpp"
#include "base/random.hpp"
#include "base/scheduler.hpp"
#include "collectives/communicator/state.hpp"
#include "support/fiber_context.hpp"
#include "support/fiber_sanitizers.hpp"
#include "support/loopback.hpp"

#if defined(__SANITIZE_THREAD__)
#include <sanitizer/tsan_interface.h>
#endif

namespace tutti {
namespace {

/// A stack with its registers. Switching between fibers is about a hundred times faster than handing over
/// between threads.
class Fiber : private base::NonCopyable {
 public:
  /// Stands for the caller's own stack.
  Fiber() = default;

  /// `body` begins at the first switch to this fiber, and must not return.
  explicit Fiber(std::function<void()> body)
      : body_(std::move(body)),
        stack_(mmap(nullptr, stack_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)) {
    if (stack_ == MAP_FAILED || mprotect(stack_, 1, PROT_NONE) != 0)
      throw SystemError("cannot allocate the stack of a simulated thread");
    const auto enter = [](void* self, std::size_t) {
      static_cast<Fiber*>(self)->address_sanitizer_.arrived();
      static_cast<Fiber*>(self)->body_();
    };
    address_sanitizer_.begin(stack_, stack_bytes);
    context_.prepare(static_cast<std::byte*>(stack_), stack_bytes, enter, this, 0);
#if defined(__SANITIZE_THREAD__)
    thread_sanitizer_ = __tsan_create_fiber(0);
#endif
  }

  ~Fiber() {
    if (stack_ == nullptr) return;
#if defined(__SANITIZE_THREAD__)
    __tsan_destroy_fiber(thread_sanitizer_);
#endif
    simt::clear(stack_, stack_bytes);
    munmap(stack_, stack_bytes);
  }

  /// Pauses this fiber, which must be the current one.
  [[gnu::flatten]] void switch_to(Fiber& next) {
    // Destructors wait while an exception unwinds the stack, so each fiber needs its own exception state.
    std::memcpy(&exceptions_, abi::__cxa_get_globals(), sizeof exceptions_);
    std::memcpy(abi::__cxa_get_globals(), &next.exceptions_, sizeof exceptions_);
    address_sanitizer_.leave(next.address_sanitizer_);
#if defined(__SANITIZE_THREAD__)
    __tsan_switch_to_fiber(next.thread_sanitizer_, 0);
#endif
    context_.switch_to(next.context_);
    address_sanitizer_.arrived();
  }

 private:
  static constexpr std::size_t stack_bytes = 1 << 20;

  /// __cxa_eh_globals of the Itanium C++ ABI.
  struct Exceptions {
    void* caught;
    unsigned uncaught;
  };

  std::function<void()> body_;
  void* stack_ = nullptr;
  simt::Context context_;
  Exceptions exceptions_{};
  simt::SanitizerFibre address_sanitizer_;
#if defined(__SANITIZE_THREAD__)
  void* thread_sanitizer_ = __tsan_get_current_fiber();
#endif
};

class VirtualScheduler final : public base::Scheduler {
 public:
  explicit VirtualScheduler(const SimulationOptions& options)
      : random_(options.seed), longest_stall_(options.longest_stall.count()) {}

  Seconds now() const override { return Seconds(now_); }

  Join start(std::function<void()> body) override {
    Thread& thread = idle_thread();
    const auto has_ended = std::make_shared<bool>(false);
    thread.body = [this, has_ended, body = std::move(body)] {
      body();
      *has_ended = true;
      wake(has_ended.get());
    };
    thread.due = now_ + wakeup_time();
    return [this, has_ended] {
      if (!*has_ended) block(has_ended.get(), forever);
    };
  }

  void sleep(Seconds duration) override { block(nullptr, duration); }

  void wait(std::condition_variable& signal, std::unique_lock<std::mutex>& lock, Seconds timeout) override {
    lock.unlock();
    block(&signal, timeout);
    lock.lock();
  }

  void notify(std::condition_variable& signal) override { wake(&signal); }

  /// Blocks until wake() is called with this address, or `timeout` has passed.
  void block(const void* address, Seconds timeout) {
    current_->address = address;
    current_->due = now_ + timeout.count() + wakeup_time();
    current_->fiber.switch_to(caller_);
  }

  void wake(const void* address) {
    for (const auto& thread : threads_) {
      if (thread->address != address) continue;
      thread->address = nullptr;
      thread->due = std::min(thread->due, now_ + wakeup_time());
    }
  }

  /// Calls `event`, which must not block, at that time. Events of the same time keep their order.
  void at(Seconds time, std::function<void()> event) { events_.emplace(time.count(), std::move(event)); }

  /// Returns when all threads have ended. If they do not, it throws, and their stacks are never unwound.
  void run() {
    for (std::uint64_t turns = 0;; ++turns) {
      current_ = nullptr;
      for (const auto& thread : threads_) {
        if (thread->body && (current_ == nullptr || thread->due < current_->due)) current_ = thread.get();
      }
      if (current_ == nullptr) return;
      if (!events_.empty() && events_.begin()->first <= current_->due) {
        const auto event = events_.extract(events_.begin());
        now_ = event.key();
        event.mapped()();
        continue;
      }
      if (current_->due > max_seconds || turns > max_turns)
        base::fail<Error>("the ranks {}; gave up after {:.3f} virtual seconds",
                          turns > max_turns ? "never end" : "are deadlocked", now_);
      now_ = current_->due;
      current_->address = nullptr;
      caller_.switch_to(current_->fiber);
    }
  }

 private:
  static constexpr double max_seconds = 300;
  static constexpr std::uint64_t max_turns = 3'000'000;

  struct Thread {
    explicit Thread(VirtualScheduler& scheduler)
        : fiber([this, &scheduler] {
            for (;; fiber.switch_to(scheduler.caller_)) {
              body();
              body = nullptr;
            }
          }) {}

    Fiber fiber;
    std::function<void()> body;     ///< empty once it has ended; the fiber can then be used again
    double due = 0;                 ///< when it runs next
    const void* address = nullptr;  ///< see block()
  };

  Thread& idle_thread() {
    for (const auto& thread : threads_) {
      if (!thread->body) return *thread;
    }
    return *threads_.emplace_back(std::make_unique<Thread>(*this));
  }

  double wakeup_time() {
    const bool stalls = longest_stall_ > 0 && random_.below(50) == 0;
    return (stalls ? longest_stall_ : 10e-6) * random_.unit();
  }

  base::Random random_;
  double longest_stall_;
  double now_ = 0;
  Fiber caller_;
  std::vector<std::unique_ptr<Thread>> threads_;
  Thread* current_ = nullptr;
  std::multimap<double, std::function<void()>> events_;
};

/// The links between the ranks, which all their communicators share.
class SimulatedNetwork {
 public:
  SimulatedNetwork(Rank ranks, const SimulationOptions& options, VirtualScheduler& scheduler)
      : engines(static_cast<std::size_t>(ranks)),
        scheduler_(scheduler),
        random_(options.seed, 1),
        jitter_(options.jitter),
        latencies_(options.latencies),
        seconds_per_byte_(options.seconds_per_byte),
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
    const Seconds latency = std::max(latencies_[from], latencies_[to]) * (1 + jitter_ * random_.unit());
    Seconds& arrival = last_arrivals_[from * engines.size() + to];
    if (has_shared_links() && links_[from] == links_[to]) {
      arrival =
          std::max(arrival, scheduler_.now()) + Seconds(inner_seconds_per_byte_ * static_cast<double>(bytes));
    } else {
      Seconds& departure = links_free_at_[has_shared_links() ? static_cast<std::size_t>(links_[from]) : from];
      departure = std::max(departure, scheduler_.now()) +
                  Seconds(seconds_per_byte_ ? seconds_per_byte_() * static_cast<double>(bytes) : 0);
      arrival = std::max(arrival, departure + latency);  // messages stay in order
    }
    scheduler_.at(arrival, [this, to, deliver = std::move(deliver)] {
      deliver();
      if (engines[to] != nullptr) scheduler_.wake(engines[to]);
    });
  }

  bool has_shared_links() const { return !links_.empty(); }

  /// Lets the other threads run, although a rank holds its progress lock.
  void yield(Rank rank) TUTTI_THREAD_ATTRIBUTE(no_thread_safety_analysis) {
    base::Mutex& lock = engines[static_cast<std::size_t>(rank)]->lock();
    lock.unlock();
    scheduler_.sleep(Seconds(0.001));
    lock.lock();
  }

  std::vector<collectives::ProgressEngine*> engines;  ///< of each rank; null until it has started

 private:
  VirtualScheduler& scheduler_;
  base::Random random_;
  double jitter_;
  std::vector<Seconds> latencies_;
  std::function<double()> seconds_per_byte_;
  std::vector<Rank> links_;
  double inner_seconds_per_byte_;
  std::vector<Seconds> links_free_at_;  ///< for each sender
  std::vector<Seconds> last_arrivals_;  ///< for each pair of ranks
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

  RequestId send_message(transport::UserMessage message) override {
    return below_.send_message(std::move(message));
  }

  std::optional<transport::UserMessage> take_message() override { return below_.take_message(); }

  /// Control messages take no time and wake nobody, since their number depends on the real clock.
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

std::shared_ptr<collectives::Runtime> simulated_runtime(const std::shared_ptr<VirtualScheduler>& scheduler,
                                                        Seconds timeout) {
  auto runtime = std::make_shared<collectives::Runtime>();
  runtime->options.timeout = timeout;
  runtime->log = base::Log(base::Level::error, "tutti");
  // One spin lets a pass that has made progress be followed by the next one at once. Messages wake the
  // engine, so it can poll rarely, which keeps the simulation fast.
  const base::BackoffLimits limits{
      .spins = 1, .first_sleep = Seconds(0.001), .longest_sleep = simulated_poll_interval};
  runtime->progress = std::make_shared<collectives::ProgressEngine>(
      scheduler, limits, collectives::ProgressMode::background_thread);
  runtime->progress->set_sleep(
      [scheduler, engine = runtime->progress.get()](Seconds time) { scheduler->block(engine, time); });
  return runtime;
}

collectives::ProgressEngine& engine_of(Communicator& world) {
  return *collectives::state_of(world).runtime().progress;
}

}  // namespace

std::vector<std::string> simulated_errors(Rank ranks, const SimulationOptions& options,
                                          const std::function<void(Communicator&)>& body) {
  const auto scheduler = std::make_shared<VirtualScheduler>(options);
  SimulatedNetwork network(ranks, options, *scheduler);
  SimulatedGroup group(collectives::all_ranks(ranks));
  std::vector<std::string> errors(static_cast<std::size_t>(ranks));
  const auto run_rank = [&](Rank rank) {
    const auto index = static_cast<std::size_t>(rank);
    try {
      auto runtime = simulated_runtime(scheduler, options.timeout);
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
  };
  // run() waits for all threads, so nobody needs to join these.
  for (Rank rank = 0; rank < ranks; ++rank)
    static_cast<void>(scheduler->start([&, rank] { run_rank(rank); }));
  scheduler->run();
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

Seconds virtual_time(Communicator& world) {
  return engine_of(world).scheduler().now();
}

void spend(Communicator& world, Seconds duration) {
  auto& scheduler = dynamic_cast<VirtualScheduler&>(engine_of(world).scheduler());
  scheduler.sleep(duration);
  scheduler.wake(&engine_of(world));  // so that it sees the caller's result without waiting for its next poll
}

void spend_until(Communicator& world, const std::function<bool()>& condition) {
  while (!condition()) spend(world, Seconds(0.001));
}

}  // namespace tutti
