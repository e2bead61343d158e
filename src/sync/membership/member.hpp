#pragma once

#include <atomic>
#include <cstdint>
#include <exception>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <string_view>
#include <vector>

#include "base/fork.hpp"
#include "base/non_copyable.hpp"
#include "collectives/progress_monitor.hpp"
#include "membership/admission.hpp"
#include "membership/control_endpoint.hpp"
#include "membership/join_download.hpp"
#include "membership/ledger.hpp"
#include "membership/roll_call.hpp"
#include "membership/watcher.hpp"
#include "tutti/membership.hpp"

namespace tutti::transport {
class TcpConnections;
}

namespace tutti::membership {

/// Whether another rank has caused the error of a collective, so that the next generation may succeed.
bool is_failure_of_peer(const std::exception& error, Rank own_rank);

/// Returns the timeout of an elastic run: from the options, or else from TUTTI_TIMEOUT, or else the default.
Seconds collective_timeout(const MembershipOptions& options);

/// Implements Membership. Functions that Membership also has are documented there, and the other functions
/// serve the Synchronizer and the trainer. member.cpp explains the protocol.
class Member : private base::NonCopyable {
 public:
  /// What the getters of Membership return.
  struct Status {
    Rank rank = 0;
    Rank size = 1;
    std::uint64_t generation = 0;
    std::string change = {};
    bool is_complete = false;
    bool has_left = false;
  };

  static Member& of(Membership& members) { return *members.member_; }

  Member(std::shared_ptr<Store> store, const MembershipOptions& options);
  ~Member();

  const base::OwningProcess& process() const { return process_; }

  const base::Log& log() const { return log_; }

  void add_identity(std::string_view lines);
  /// `after_wait` is called after each call of MembershipOptions::on_wait, and may also throw to end the
  /// wait.
  Communicator* next(std::uint64_t step, std::function<void(bool has_too_few)> after_wait = {});
  bool someone_waits();
  bool end(bool is_complete, std::uint64_t last_step);
  void abort(std::string_view reason);

  /// The argument of the last call of next().
  std::uint64_t step() const { return step_; }

  const Status& status() const { return status_; }

  /// Sets the status on a rank of a site that is not the leader. Such a rank takes no part in roll calls.
  void set_status(Status status) { status_ = std::move(status); }

  void note_error(const std::exception& error) { last_error_ = error.what(); }

  /// Makes someone_waits() true for the rest of this generation, so that all ranks leave the generation
  /// between two steps and lose no work.
  void request_roll_call() { someone_waits_ = true; }

  /// Whether a rank of the generation is known to be lost, so that the next collective would fail.
  bool has_lost_rank() const;

  /// Aborts the generation, closes the ports of this process, and records its departure in the store. The
  /// other ranks then do not wait for it in their roll call.
  void leave_for_good(std::string_view reason);

  /// Declares the run to which the state of this process belongs, for example after loading a checkpoint.
  void resume_run(std::uint64_t run_id) { run_id_ = run_id; }

  /// The ID of the current generation's run.
  std::uint64_t run_id() const { return position_.decision.run_id; }

  /// Whether the state of this process belongs to the current run, so that the roll call has accepted the
  /// step that was passed to next(); see RollCall::decide().
  bool state_counts() const { return run_id_ == run_id(); }

  Uploads& uploads() { return endpoint_.uploads(); }

  SharedActivity& activity() { return endpoint_.activity(); }

  /// Makes this process download the global model from the nearest ranks before it interrupts their
  /// generation; see Download.
  void download_before_joining(Download::Receiver receive) { download_.set_receiver(std::move(receive)); }

  /// Receives the last updates of the model that the sources made in the previous generation, and ends the
  /// download.
  void complete_download();

 private:
  template <class Call>
  auto with_retries(const Call& call, Seconds limit);

  template <class Call>
  auto with_retries(const Call& call) {
    return with_retries(call, rules_.max_wait);
  }

  std::string propose(const std::string& key, const std::string& value);
  void call_on_wait(bool has_too_few) const;

  const Decision& decision() const { return position_.decision; }

  /// Whether this process is a rank of the newest generation that it knows.
  bool is_rank() const { return decision().rank_of(endpoint_.name()).has_value(); }

  void adopt(Position position);
  void catch_up();
  void give_way_to(const Decision& older) const;
  void require_progress() const;
  void require_same_run(const std::string& identity, std::uint64_t run_id) const;

  Opening await_admission();

  Liveness await_probe(const Entry& process);
  std::vector<std::string> unreachable_ranks();
  std::string answer(RollCall& call);
  bool record_liveness(RollCall& call, Seconds since_last_entry, bool are_ranks_gone);
  bool take_part_in_roll_call(bool are_ranks_gone);
  void warn_about_missing(const RollCall& call) const;
  void conclude(RollCall& call, Decision next);
  void warn_about_steps(const Decision& next) const;

  bool join(Rank rank);
  void leave();
  void announce_departure(std::string_view reason) noexcept;
  Watcher::Events events_of_watcher();

  base::OwningProcess process_;
  const MembershipOptions options_;
  const bool has_remote_store_;  ///< whether the store is a server on another node
  const base::NetworkOptions network_;
  const Seconds timeout_;  ///< the timeout of collectives
  std::string identity_;
  const Rules rules_;
  const base::Log log_;
  const base::SteadyClock clock_;
  ControlEndpoint endpoint_;
  ControlEndpoint::Seen seen_;
  Ledger ledger_;

  Position position_;  ///< the newest decision that this process knows
  Status status_;
  bool has_ended_ = false;
  bool has_been_rank_ = false;
  bool has_departed_ = false;
  bool has_seen_run_ = false;  ///< whether the store has ever had a decision
  std::uint64_t step_ = 0;
  std::uint64_t run_id_ = 0;       ///< the run of this process's state; 0 if unknown
  std::uint64_t last_run_id_ = 0;  ///< the run of the last generation that included this process
  int failures_ = 0;               ///< generations entered since `step_` last changed
  int repeated_failures_ = 0;
  int failed_joins_ = 0;
  /// Roll calls since `step_` last changed that have left this process out.
  int exclusions_ = 0;
  std::string last_error_;  ///< the error that ended the last generation of this process
  /// The time of the last step, or else of the start of the generation; empty outside of a generation.
  std::optional<Seconds> last_step_at_;
  Seconds grace_{0};                    ///< see Entry::grace
  std::set<std::string> silent_ranks_;  ///< see RollCall::silent

  std::optional<collectives::ProgressTimeouts> progress_timeouts_;  ///< for the current generation

  JoinDownload download_;
  std::function<void(bool has_too_few)> after_wait_;  ///< the argument of the last call of next()

  /// Guards the members below, which the Watcher's thread also uses. Only the training thread replaces the
  /// group.
  std::mutex mutex_;
  std::optional<Communicator> group_;
  std::string token_;  ///< the token of the decision whose group exists or is forming; otherwise empty
  std::weak_ptr<transport::TcpConnections> connections_;  ///< the connections of that group
  std::atomic<bool> someone_waits_ = false;
  Watcher watcher_;
};

}  // namespace tutti::membership
