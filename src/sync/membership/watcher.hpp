#pragma once

#include <atomic>
#include <cstddef>
#include <functional>
#include <mutex>
#include <optional>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "base/non_copyable.hpp"
#include "membership/control_endpoint.hpp"
#include "membership/ledger.hpp"

namespace tutti::membership {

/// The names of the keys in the store. The keys of a roll call are under the generation that the roll call
/// forms.
namespace keys {

/// The answers to a roll call. The first process to answer writes entry(0). After that, a rank of the last
/// generation writes entry_of_rank(), and any other process writes the next free entry().
std::string entry(std::size_t number);
std::string entry_of_rank(std::size_t rank);
/// With a join request, a newcomer asks whether the ranks can reach it, and each rank writes a reply. The key
/// of a reply contains the name of the newcomer, so an old reply cannot be replayed.
std::string join_request(std::size_t number);
std::string reply(std::size_t number, const std::string& caller, std::size_t rank);
/// The key with which a rank announces that it has left the run. It needs no prefix of a Position. The node
/// of a preempted rank may vanish next, and without this key, the others would wait for the silent node until
/// a timeout.
std::string departure(const std::string& name);

/// The value of a departure is its reason.
inline constexpr const char* orderly_departure = "it has left the run";
inline constexpr const char* reaches = "yes";
inline constexpr const char* does_not_reach = "no";

}  // namespace keys

/// A background thread that reads the store for a rank, so that training steps never access the store. The
/// thread
/// - notices that a roll call has begun, or that a new generation has replaced this one;
/// - replies to join requests; see Admission;
/// - writes the decision again if the store has lost it;
/// - reports ranks that end or give up while the generation is still connecting, when no broken connection
///   would reveal that.
class Watcher : private base::NonCopyable {
 public:
  /// Each function is called on the Watcher's thread, with the token of the watched decision.
  struct Events {
    std::function<void(const std::string& token)> on_roll_call;
    std::function<void(const std::string& token)> on_replaced;
    std::function<void(const std::string& token, Rank rank)> on_absent;
  };

  /// Once per `audit_interval`, rank 0 checks that a newcomer would still find the run in the store.
  Watcher(Ledger& ledger, ControlEndpoint& endpoint, Seconds audit_interval, Events events);
  ~Watcher();

  /// Watches this generation from now on, or none if this process is not one of its ranks.
  void watch(const Position& position);

  void set_forming(bool is_forming) { is_forming_ = is_forming; }

 private:
  /// What the thread knows about the watched generation.
  struct Watched {
    Position position = {};
    std::size_t rank = 0;
    std::size_t join_requests = 0;  ///< how many join requests the thread has seen
    std::vector<std::pair<std::size_t, Entry>> unanswered = {};
    Seconds next_audit{0};
  };

  void run();
  /// Returns false if the generation is over.
  bool look(Watched& watched);
  void answer_join_requests(Watched& watched);

  Ledger& ledger_;
  ControlEndpoint& endpoint_;
  const Seconds audit_interval_;
  const Events events_;
  const base::SteadyClock clock_;
  std::atomic<bool> is_forming_ = false;
  std::atomic<bool> is_stopping_ = false;
  std::mutex mutex_;
  std::optional<Position> new_position_;  ///< guarded by `mutex_`
  std::thread thread_;
};

}  // namespace tutti::membership
