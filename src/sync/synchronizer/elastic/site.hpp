#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/non_copyable.hpp"
#include "collectives/communicator/internal.hpp"
#include "synchronizer/elastic/elastic.hpp"
#include "synchronizer/gradient_buffers.hpp"
#include "synchronizer/payload.hpp"

namespace tutti::synchronizer {

/// Makes the ranks of a communicator one member of an elastic run.
///
/// Rank 0, the *leader*, has the Elastic that joins the run. To the other members, it is a single process.
/// Each call that may communicate has three parts:
/// 1. The ranks agree on the call. The site has data if any of them has, and reduces a gradient that they
///    have computed.
/// 2. The leader makes the call, and notes which parts of which tensors that has written. The other ranks
///    wait without a timeout, since the leader's own waits have limits.
/// 3. The leader broadcasts the result, the new values, and the gradient if the call has changed it.
///
/// Invariant: between calls, all ranks have the same tensors, as long as they take the same optimizer steps.
/// Only those with Role::statistic may differ, until finish() averages them. Buffers are those of the first
/// rank with data.
///
/// Nothing is repaired inside a site. After any error, the leader leaves the run for good, and aborts the
/// site. The other ranks have an Elastic too, but it never joins, and only answers questions about options.
class Site : private base::NonCopyable {
 public:
  Site(Membership& members, Communicator& site, std::vector<Synchronizer::Tensor> tensors,
       const SyncOptions& options);

  Driver& driver() { return elastic_.driver(); }

  /// The ranks of the site.
  Communicator& ranks() { return steps_; }

  Site& usable(std::string_view call);

  std::optional<Request> next(std::uint64_t until, bool has_data);
  Payload payload();
  std::span<float> gradient(std::size_t tensor);

  /// The gradient is reduced as a whole, so this only checks its argument.
  void ready(std::size_t tensor) { gradient(tensor); }

  void set_batch_size(std::uint64_t own, std::uint64_t global);

  void request_stop() { wants_stop_ = true; }

  bool is_stopped() const { return outcome_.is_stopped; }

  std::uint64_t step() { return is_leader() ? driver().run().step : outcome_.step; }

  SyncStatistics statistics();
  void finish();
  void leave();
  State save();
  void restore(const State& state);

 private:
  /// What the leader tells the others after a call.
  struct Outcome {
    Request request = {};
    bool has_request = false;
    bool is_stopped = false;
    bool is_complete = false;
    bool has_news = false;  ///< whether a State with writes, unpacked bytes or strings follows
    Rank rank = 0;
    Rank size = 1;
    std::uint64_t generation = 0;
    std::uint64_t step = 0;
    std::uint64_t exchanges = 0;
    std::uint64_t exchanges_due = 0;
    std::uint64_t exchanges_dropped = 0;
    std::uint64_t drops = 0;
    double pace = 1;
    double shortfall = 1;
  };

  bool is_leader() const { return steps_.rank() == 0; }

  DriftCheck::Group replicas() { return {steps_, driver().run().parameters, outcome_.step, " of this site"}; }

  SyncOptions options_for_leader();
  std::vector<Synchronizer::Tensor> tensors_for_leader() const;
  /// Runs `body`, and ends the site's part in the run if it throws.
  template <class Body>
  void guarded(const Body& body);

  /// The ranks of the site that have data in a call.
  struct WithData {
    std::uint64_t ranks = 0;
    std::uint64_t samples = 0;
  };

  /// Agrees on the call with an allreduce within the site.
  /// If any rank has changed a buffer, it also makes the buffers equal.
  WithData reach_sync_point(bool has_data, bool finishes);
  void reduce_gradient(bool has_data, WithData all);
  /// Broadcasts the Outcome of the leader's call, and the reduced gradient if the request needs it.
  void share(const std::optional<Request>& request);
  /// Broadcasts the tensors and the application state that the site leader's last call has modified to the
  /// other ranks of the site.
  void share_news();
  /// Whether the leader's Driver exchanges or scales the gradient of the open request. If it never does, the
  /// Driver allocates no payload.
  bool driver_needs_gradient() const;
  /// Copies gradients and totals between the payloads of the site and of the leader's Driver.
  void copy(const Payload& to, const Payload& from);

  membership::Member& member_;
  const SyncOptions options_;
  Communicator steps_;     ///< has the timeout of the site
  Communicator outcomes_;  ///< has none
  collectives::ProgressTimeouts progress_timeouts_{collectives::monitor_of(steps_)};
  const std::unique_ptr<Workspace> gpu_;  ///< see gpu_of_program()
  Workspace& workspace_;                  ///< of the gradients, and of the spans of SyncHooks::read and write
  const Tensors tensors_;                 ///< all of them, in the order of the program
  const Tensors buffers_;
  BufferHashes buffer_hashes_;
  std::vector<base::Range> written_;  ///< for each tensor, on the leader
  std::optional<std::string> unpacked_;
  Elastic elastic_;
  GradientBuffers own_gradients_;
  Array<float> payload_;
  DriftCheck drift_;  ///< within the site; the leader's Driver compares the sites
  Outcome outcome_;
  std::string plan_;
  BatchSize batch_size_;                  ///< the arguments of set_batch_size()
  std::uint64_t last_gradient_step_ = 0;  ///< of this rank; see Run
  bool wants_stop_ = false;
  bool has_left_ = false;
  bool is_finished_ = false;
};

}  // namespace tutti::synchronizer
