#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "base/fork.hpp"
#include "collectives/progress_monitor.hpp"
#include "synchronizer/buffer_exchange.hpp"
#include "synchronizer/gradient_buffers.hpp"
#include "synchronizer/payload.hpp"
#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// The error of finish() on a rank that is asked for an optimizer step.
inline constexpr std::string_view finish_too_early =
    "finish() while other ranks go on, whose gradients this rank must apply; first take the optimizer steps "
    "that next_without_data() asks for, until it returns nothing";

/// Implements Synchronizer for one communicator: drives the current phase's stepper, replaces it when the
/// next phase begins, and checks that the program calls in a valid order.
///
/// At most one request is open. next() takes it as answered, and runs the stepper until it has another one.
/// If next() returns nothing, the ranks have *met*: the run has reached `until`, was stopped, or is out of
/// data, and the program may call its own collectives. Elastic runs differ; see limit().
class Driver {
 public:
  /// With `is_elastic`, the communicator is a generation, and each rank keeps its own model; see Elastic.
  Driver(Communicator& communicator, const std::vector<Synchronizer::Tensor>& tensors,
         const SyncOptions& options, bool is_elastic);

  /// Returns this object for a call that may communicate.
  Driver& usable(std::string_view call);

  /// Throws Error in a forked child.
  void require_owner(std::string_view call) const { process_.require_owner(call); }

  void require_own_model(std::string_view call) const;
  /// Throws unless the tensors and the state are those between two steps.
  void require_checkpointable(std::string_view call);

  std::optional<Request> next(std::uint64_t until, bool has_data);

  bool is_between_steps() const { return !request_ || (request_->wants_gradient && !stepper_->is_sending()); }

  bool may_run_out() const { return run_.options.uneven_data; }

  std::span<float> gradient(std::size_t tensor);
  Payload payload();
  void ready(std::size_t tensor);
  void average_in_replica();
  void set_batch_size(std::uint64_t own, std::uint64_t global);

  void set_learning_rate(float rate) { run_.learning_rate = rate; }

  void enable_pace();
  bool is_late(double wait_seconds);
  void request_stop();

  bool is_stopped() const { return run_.stopped; }

  const Run& run() const { return run_; }

  /// Moves the exchanges from the GPU to the host unless every rank can compute on a GPU, since the two send
  /// different messages. It warns of that once the ranks have agreed. Those of a fixed job agree in the
  /// constructor's call. To save a round trip, those of an elastic run agree in transfer_state(), and must
  /// pass the result here before restore().
  void place_steppers(std::optional<bool> all_may_use_gpu);

  void set_uploads(membership::Uploads& uploads) { run_.elastic->uploads = &uploads; }

  /// Takes over what the ranks of a generation have agreed on. Call it before restore().
  void set_attendance(std::vector<Attendance> attendance) {
    run_.elastic->attendance = std::move(attendance);
  }

  /// Continues the counts of an earlier generation.
  void set_exchanges(const ExchangeCounts& counts) { run_.exchanges = counts; }

  bool depends_on_time() const { return std::ranges::any_of(phases_, &methods::Phase::depends_on_time); }

  bool is_lockstep() const { return std::ranges::all_of(phases_, &methods::Phase::is_lockstep); }

  std::span<const methods::Phase> phases() const { return phases_; }

  SyncStatistics statistics() const;
  void use_averaged_model();
  void use_own_model();
  void finish();
  State save(bool gathers_codec);
  void restore(const State& saved);

  /// The two parts of finish() that follow the last synchronization point. The first is collective, and can
  /// be repeated in another generation.
  void make_final_model();
  void close();

  /// See Stepper::drain(). Call it between steps.
  void drain();
  /// Returns what this rank takes from one generation of an elastic run to the next. The entries have no
  /// owner and no checksum, so they can be restored on any rank of any group. It also works after an error.
  /// The large arrays of local SGD are lent; see lent_arrays.hpp.
  State save_portable();
  /// Returns only the method's part of that state, which spares the copy of the reducer's residuals.
  State lend_method();

 private:
  static constexpr std::size_t none = ~std::size_t{0};
  /// Marks a state of the first step of a phase whose change of momentum has been applied.
  static constexpr const char* phase_has_begun = "phase_has_begun";

  /// Values of this rank that the averaged model has replaced.
  using OwnModel = std::vector<TensorValues>;

  /// Runs `body`. If it throws, later calls fail too, since the ranks' collectives may no longer match.
  template <class Body>
  void guarded(const Body& body) {
    if (times_calls_) run_.call_began = run_.clock.now();
    has_failed_ = true;
    body();
    has_failed_ = false;
  }

  /// Counts the time since the last call as the program's work on the open request.
  void time_work(bool completes_step);
  /// Records the program's work on the previous request, and the call of next() that followed.
  void time_call(const std::optional<Request>& previous_request);
  void trace_call(const std::optional<Request>& previous_request, Seconds now);

  /// Whether the program has its gradients on the GPU, but the stepper in host memory.
  bool stages_gradients() const { return has_gpu_gradients_ && !run_.options.reducer.stream; }

  /// Whether the stepper reads the gradient of this request, or has written it.
  bool uses_gradient(const Request& request) const;
  /// Brings the gradients that ready() has not passed on from the program's buffers to the stepper.
  void take_gradients();
  /// Brings the stepper's result to the program's buffers.
  void return_gradients();
  std::span<float> staged_payload();
  /// Copies a range of the GPU gradient buffer to the stepper, and blocks until it has arrived.
  void download(base::Range range);
  void download_parameter(std::size_t parameter);
  /// Copies everything that download_parameter() has not, since those gradients may already be in flight.
  void download_rest();
  /// If this call is going to block anyway, synchronizes the stream first, and counts that as compute time.
  void time_gpu();
  std::size_t parameter_of(std::size_t tensor) const;

  /// The step at which ranks synchronize. In an elastic run they do not synchronize at `until`, which a
  /// newcomer cannot know.
  std::uint64_t limit() const { return run_.elastic ? run_.boundary : std::min(until_, run_.boundary); }

  /// Returns the counters of the run, and the state of the method. Its own entries are in the second.
  std::pair<State, State> save_run();
  /// The Reducer of the gradients if it may have codec state, otherwise null.
  Reducer* reducer_with_state();
  void restore_codec(const State& gathered, const State& local);

  std::optional<Request> advance(bool has_data);
  void set_boundary();

  /// Moves Run::boundary on, and creates a new stepper if a phase begins here. Collective.
  void cross_boundary(bool has_data);

  /// `may_begin_phase` is false if the first step of the phase has been prepared before a checkpoint.
  void create_stepper(bool may_begin_phase);
  void begin_journal();

  /// Writes the averaged model to the tensors, and saves the old values in `own` unless it is null.
  /// Collective.
  void average_model(OwnModel* own);
  /// Broadcasts rank 0's parameters and buffers, skipping those that already match on all ranks. Collective.
  void broadcast_model();

  base::OwningProcess process_;
  collectives::ProgressTimeouts progress_timeouts_;
  Run run_;
  std::vector<methods::Phase> phases_;
  std::vector<std::size_t> parameter_of_;  ///< for each tensor, its index among the parameters, or `none`
  std::uint64_t sent_before_ = 0;
  bool has_gpu_gradients_;
  GradientBuffers own_gradients_;
  /// GPU gradient buffer for the program while the stepper runs on the host. Allocated on first use.
  Array<float> staged_payload_;
  std::set<std::size_t> downloaded_;  ///< the parameters that ready() has copied in this request
  bool times_calls_;                  ///< for the trace or for Run::timer
  methods::Phase* phase_ = nullptr;   ///< the phase that `stepper_` runs
  std::unique_ptr<Stepper> stepper_;
  std::optional<BufferDriftCheck> buffer_drift_;
  Seconds returned_at_{0};                       ///< if calls are timed, when next() last returned
  std::optional<Request> request_;               ///< the open one
  std::uint64_t until_ = Synchronizer::forever;  ///< argument of the last next()
  bool had_data_ = true;                         ///< false if that call was next_without_data()
  bool is_given_up_ = false;                     ///< whether is_late() has returned true for the open request
  bool has_begun_ = false;
  bool may_be_overdue_ = false;  ///< from restore() in an elastic run until the first next()
  bool has_met_ = false;         ///< whether next() last returned nothing
  bool has_failed_ = false;
  bool is_finished_ = false;
  std::optional<OwnModel> own_model_;  ///< set while the tensors hold the averaged model
};

}  // namespace tutti::synchronizer
