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
#include "membership/ledger.hpp"
#include "membership/presence.hpp"

namespace tutti::membership {

/// The names of keys. Those of a roll call are under the generation that it forms.
namespace keys {

/// The answers to a roll call. Number 0 is the first of all; ranks that come later have keys of their own.
std::string entry(std::size_t number);
std::string entry_of_rank(std::size_t rank);
/// A process asks whether the ranks can reach it, and each of them replies. The name of the caller keeps an
/// old reply from being replayed.
std::string join_request(std::size_t number);
std::string reply(std::size_t number, const std::string& caller, std::size_t rank);
/// The whole key with which a rank says that it has left for good. Its host may vanish next, and silence
/// alone would keep newcomers waiting for minutes.
std::string departure(const std::string& name);

/// The value of a departure is its reason.
inline constexpr const char* orderly_departure = "it has left the run";
inline constexpr const char* reaches = "yes";
inline constexpr const char* does_not_reach = "no";

}  // namespace keys

/// The thread that reads the store for a rank, so that training needs neither a message nor the store. It
/// - notices a roll call, and a decision without this generation;
/// - replies to join requests; see Admission;
/// - writes the decision again if the store has lost it;
/// - reports ranks that end or give up while the generation forms, before they have any connection.
class Watcher : private base::NonCopyable {
 public:
  /// Each function is called on the thread, with the token of the decision that it is about.
  struct Events {
    std::function<void(const std::string& token)> on_roll_call;
    std::function<void(const std::string& token)> on_replaced;
    std::function<void(const std::string& token, Rank rank)> on_absent;
  };

  /// Rank 0 checks once in `audit_interval` that a newcomer would find the run.
  Watcher(Ledger& ledger, Presence& presence, Seconds audit_interval, Events events);
  ~Watcher();

  /// Watches this generation from now on, or none if this process is not one of its ranks.
  void watch(const Position& position);

  void set_forming(bool is_forming) { is_forming_ = is_forming; }

 private:
  /// What the thread knows about the watched generation.
  struct Watched {
    Position position = {};
    std::size_t rank = 0;
    std::size_t join_requests = 0;  ///< that it has seen
    std::vector<std::pair<std::size_t, Entry>> unanswered = {};
    Seconds next_audit{0};
  };

  void run();
  /// Returns false if the generation is over.
  bool look(Watched& watched);
  void answer_join_requests(Watched& watched);

  Ledger& ledger_;
  Presence& presence_;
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
