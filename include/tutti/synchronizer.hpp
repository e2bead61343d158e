#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "tutti/communicator.hpp"
#include "tutti/membership.hpp"
#include "tutti/reducer.hpp"

/// Trains the program's own model with a synchronization method: local SGD, DiLoCo, gossip, backup workers
/// and the others of docs/methods.md. The program keeps its loop, model, optimizer and data, and asks what to
/// do next. There are two answers: compute a gradient, or take an optimizer step.
///
///     tutti::Synchronizer sync(world, {{.name = "w", .values = w}}, {.method = "local:period=16"});
///     while (const auto request = sync.next(1000)) {  // until the run has completed 1000 steps
///       if (request->wants_gradient)
///         backward(batch(request->batch), w, sync.gradient(0));
///       else
///         optimizer.step(w, sync.gradient(0), request->rate_factor * rate(request->step));
///     }
///     sync.finish();  // now all ranks have the same model
namespace tutti {

/// Settings of a Synchronizer. All but the functions and `measures_distance` must be the same on every rank.
struct SyncOptions {
  /// Name and options of the method, such as "local:period=16:fragments=2:delay=3". `tutti train --list-sync`
  /// lists them. `subnet` and `codistill` change the model itself, so only `tutti train` offers them.
  std::string method = "bsp";
  /// Planned number of steps. `sync-switch` and `smooth-switch` need it for their schedules; others accept 0.
  std::uint64_t steps = 0;
  /// Codec, buckets, order of additions and seed. The codec compresses what the method sends: gradients, or
  /// changes of the parameters. Methods that send whole replicas refuse it.
  ///
  /// With Op::average, a gradient is the mean over the batch of its rank. With Op::sum, it is already divided
  /// by the size of the global batch, and is always kept in gradient(). `shards` needs the method
  /// bsp. `uneven_inputs` and `missing_gradients` must keep their defaults.
  ///
  /// With `stream`, gradient() and totals() are on the GPU, and all accesses to them and to tensors on the
  /// GPU are ordered on that stream. bsp reduces the gradients there, and next() waits until that has
  /// succeeded, so no optimizer step uses the result of a failed call. Other methods copy what they exchange
  /// to host memory.
  ReducerOptions reducer = {};
  /// Whether ranks may run out of data in different steps; see next_without_data(). It costs a small message
  /// for each exchange, which overlaps with it. It has no effect with ReducerOptions::shards.
  bool uneven_data = true;
  /// Number of values, such as the loss, that are summed with the gradients; see totals(). With
  /// ReducerOptions::stream and bsp, they need Op::sum.
  std::size_t totals = 0;

  /// Copy elements of a tensor that has no `values`, for example because it has another type. The span
  /// begins at element `offset` of the tensor. They are called only inside functions of the Synchronizer, on
  /// the caller's thread. write() may round.
  std::function<void(std::size_t tensor, std::size_t offset, std::span<float> to)> read = {};
  std::function<void(std::size_t tensor, std::size_t offset, std::span<const float> from)> write = {};

  /// With a Membership: the state of the program that is not in its tensors, as bytes. If `for_training`,
  /// they go to a process that joins, and must include the optimizer state; tensors with the roles of the
  /// optimizer are then not sent. Otherwise finish() sends those of rank 0 to all, for the rest of the model,
  /// such as counters. Set both or neither. They are called like read and write.
  std::function<std::string(bool for_training)> pack_state = {};
  std::function<void(std::string_view bytes)> unpack_state = {};

  /// Methods that do not wait for slow ranks queue the results that such a rank has not applied yet. When its
  /// queue has this many bytes, all ranks wait for it. A queue holds at least 4 results and at most 32.
  std::size_t max_queued_bytes = 32 << 20;
  /// Names and values that all clients of a registry must have in common. If empty, they are the names and
  /// sizes of the parameters.
  std::vector<std::pair<std::string, std::string>> registry_identity = {};

  /// Called on rank 0 with each line of the journal: a JSON object with decisions that depended on time.
  std::function<void(std::string_view line)> on_journal = {};
  /// The lines of a journal, each followed by a line break. The run then repeats its decisions, and gives the
  /// same bits if the program selects its data by Request::batch and passes the same steps to next().
  std::string replay = {};
  /// Whether this rank computes SyncStatistics::distance, which takes a pass over the model in each exchange.
  bool measures_distance = false;
};

/// What a Synchronizer needs to continue a run. Each rank stores it beside its own model and optimizer.
struct SyncState {
  struct Array {
    std::string name;
    std::vector<float> values;
    bool is_common = false;  ///< whether all ranks have the same values
  };

  std::uint64_t step = 0;     ///< completed steps of the run
  std::uint64_t updates = 0;  ///< optimizer steps so far; see Request::update
  std::uint64_t batch = 0;    ///< batches that this rank has used; see Request::batch
  bool ranks_differ = false;  ///< whether ranks had different parameters or optimizer states
  /// State of the method, such as the center of an outer optimizer, or residuals of compressed changes.
  std::vector<Array> arrays = {};
  /// State of the codec of gradients; `ranks` is 0 if there is none.
  ReducerState codec = {};
  bool is_codec_gathered = false;  ///< whether `codec` is a result of Reducer::save() or of save_local()
  /// Hash of the fields above, and of method, codec, rank, number of ranks and parameters. With it, restore()
  /// refuses a state that is incomplete or belongs elsewhere. 0 turns this check off, for a run that
  /// continues with another method or number of ranks; it should then keep only the common arrays.
  std::uint64_t checksum = 0;
};

/// Measurements of one rank.
struct SyncStatistics {
  std::uint64_t exchanges = 0;  ///< how often gradients or parameters of other ranks were merged
  /// Payload of the messages that this rank has sent since construction, on the given communicator and on
  /// those of the Synchronizer. Shared memory needs no messages, and traffic to a registry is not counted.
  std::uint64_t sent_bytes = 0;
  /// Age in steps of what the last exchange has merged. Empty in lockstep, and in rounds on other ranks than
  /// 0.
  std::optional<double> staleness = {};
  /// |replica - mean| / |mean| before the last merge of parameters; see SyncOptions::measures_distance.
  std::optional<double> distance = {};
};

/// Decides when a rank computes, when it updates its model, and when and how ranks combine their results.
///
/// **Steps.** A step of the run is one batch for each rank. In methods that do not wait for slow ranks, fast
/// ranks take more of these batches, so Request::step can repeat or jump. Evaluate and save at the steps that
/// you pass to next(), not at those with `step % n == 0`.
///
/// **Collectives of the program** are safe after next() or next_without_data() has returned nothing. If
/// depends_on_time() is false and all ranks take the same steps, they are also safe between any two requests.
/// At other times they can deadlock, since a rank that waits in one offers nothing to the others.
///
/// **Errors.** Functions that communicate throw the errors of allreduce; afterwards only step(), save() and
/// the destructor may be used. If parameters become infinite or NaN, the exchange throws InvalidArgument on
/// every rank, or in gossip an Error on the ranks that see it. Gradients are passed on as they are, so that
/// the program can skip a step.
///
/// Only one thread at a time may use a Synchronizer. Its communicator and the memory of its tensors must
/// outlive it. If it is destroyed without finish() while other ranks still train, they get an error, at the
/// latest when this rank makes another collective call or ends its communicator.
class TUTTI_API Synchronizer {
 public:
  static constexpr std::uint64_t forever = std::numeric_limits<std::uint64_t>::max();

  enum class Role : std::uint8_t {
    parameter,  ///< has a gradient
    /// Has no gradient, such as the running variance of batch normalization. It is averaged for the common
    /// model only, and never passes through a codec or an outer optimizer. It may be infinite.
    buffer,
    momentum,      ///< of the optimizer; for the option momentum= of a method, and for newcomers
    second_moment  ///< of the optimizer; averaged like momentum, but never reset or rescaled
  };

  /// One tensor of the program. Functions refer to it by its index in the list given to the constructor. List
  /// the parameters in the order in which forward uses them.
  struct Tensor {
    std::string name;  ///< distinct among the parameters
    /// In host or GPU memory. If empty, SyncOptions::read and write access `count` elements.
    std::span<float> values = {};
    std::size_t count = 0;  ///< needed only without `values`
    std::size_t rows = 0;   ///< as in Reducer::Parameter
    Role role = Role::parameter;
  };

  /// What the program must do before it calls next() again.
  struct Request {
    /// If true, compute the gradient of a batch. Otherwise take one optimizer step.
    bool wants_gradient = false;
    /// For a gradient: whether it must be written to gradient(). For an optimizer step: whether gradient()
    /// and totals() hold sums over several ranks. If false, the step uses this rank's last gradient, which
    /// may have stayed in the tensors of the program.
    bool shares_gradient = false;
    bool blocks = false;       ///< whether the following call of next() may wait for other ranks
    std::uint64_t batch = 0;   ///< for a gradient: number of the batch among those of this rank, from 0
    std::uint64_t step = 0;    ///< completed steps of the run, for the schedule of the learning rate
    std::uint64_t update = 0;  ///< number of this optimizer step, from 1, for Adam's bias correction
    float rate_factor = 1;     ///< factor of the learning rate; below 1 for the gradients of only some ranks
  };

  /// How far the ranks are apart while next() has returned nothing.
  enum class Replicas : std::uint8_t { identical, optimizers_differ, parameters_differ };

  /// Gives all ranks the parameters and buffers of rank 0; only tensors that differ are sent. Collective and
  /// blocking. Throws InvalidArgument for invalid tensors or options, and MismatchError if ranks differ in
  /// them.
  Synchronizer(Communicator& communicator, std::vector<Tensor> tensors, const SyncOptions& options = {});
  /// Trains in an elastic run, with the method bsp or local; docs/elastic.md tells more. `members` must be
  /// new, and outlive this object. The constructor does not wait. The first next() joins the run, and
  /// receives parameters, buffers, optimizer state, the state of the method and the step from a rank that has
  /// them. Tensors must be in host memory, or behind SyncOptions::read and write. Throws InvalidArgument.
  ///
  /// - When a rank fails or a process joins, next() and finish() go on in the next generation. A gradient may
  ///   then be dropped, so that two requests for gradients follow each other, and the step may jump. Select
  ///   each batch by Request::batch, Membership::rank() and size(), and end the loop by the step.
  /// - Only they communicate. Ranks do not meet at `until`, and may pass different values. use_common_model()
  ///   gives the center if the method sends changes, and otherwise leaves this rank's replica. The result of
  ///   save() has neither codec state nor an exchange in flight, so it fits any process. Pass it to restore()
  ///   before the first next(); the run continues from the newest state that any process has.
  /// - finish() ends the run for all processes. After request_stop(), later processes can resume it.
  /// - They throw the errors of Membership::next(), after which save() still works, and PeerLostError if the
  ///   run has ended without this process. MembershipOptions::on_wait may call save(), too.
  Synchronizer(Membership& members, std::vector<Tensor> tensors, const SyncOptions& options = {});
  Synchronizer(Synchronizer&&) noexcept;
  Synchronizer& operator=(Synchronizer&&) noexcept;
  Synchronizer(const Synchronizer&) = delete;
  Synchronizer& operator=(const Synchronizer&) = delete;
  ~Synchronizer();

  /// Completes the previous request and returns the next one. It may communicate, wait, and change the
  /// tensors.
  ///
  /// Returns nothing, on all ranks, when the run has completed `until` steps or a rank has asked to stop.
  /// Later calls continue the run. All ranks pass the same `until`; changing it before nothing was returned
  /// throws InvalidArgument.
  std::optional<Request> next(std::uint64_t until = forever);

  /// Replaces next() on a rank that has run out of data, and withdraws an open request for a gradient. The
  /// rank goes on merging the results of the others, so it may be asked for optimizer steps. Returns nothing
  /// when next() does so on the other ranks, or when no rank has data left. A loop that counts its own steps
  /// ends so:
  ///
  ///     while (const auto request = sync.next_without_data()) optimizer.step(w, sync.gradient(0), …);
  std::optional<Request> next_without_data(std::uint64_t until = forever);

  /// The gradient of a parameter. The program overwrites it for each request of a gradient. The view is valid
  /// until the next call of next(). Throws InvalidArgument without an open request, or for other roles.
  std::span<float> gradient(std::size_t tensor);
  /// The gradients of all parameters, one after the other.
  std::span<float> gradients();
  /// SyncOptions::totals values that travel with the gradient, and are never compressed. Write them before
  /// the first ready() of a step.
  std::span<float> totals();

  /// Tells that backward has written the gradient of a parameter, so that its reduction can overlap with the
  /// rest of backward. Optional, except with ReducerOptions::shards. Gradients are sent last tensor first,
  /// whatever the order of the calls.
  void ready(std::size_t tensor);

  /// Sets the number of samples in this rank's batch and in those of all ranks, for this and later gradients.
  /// By default they are 1 and the number of ranks. With Op::sum, they give the weight of a gradient if some
  /// ranks are missing from a step. A registry weights its clients by them.
  void set_batch_size(std::uint64_t own, std::uint64_t global);
  /// Sets the learning rate of this and later optimizer steps. Only registry:proximal=… needs it.
  void set_learning_rate(float rate);

  /// Returns whether the open gradient has become useless, because the other ranks have gone on without it.
  /// The program may then give it up and call next(). First waits up to `wait_seconds` for that to happen.
  bool is_late(double wait_seconds = 0);

  /// Asks all ranks to stop at their next exchange, for example after a signal. Any rank may call it alone.
  void request_stop();
  /// Whether next() has last returned nothing because a rank had asked to stop.
  bool is_stopped() const;

  /// Completed steps of the run. It is equal on all ranks after next() has returned nothing.
  std::uint64_t step() const;
  /// Whether results depend on the speed of ranks and network.
  bool depends_on_time() const;
  Replicas replicas() const;
  SyncStatistics statistics() const;

  /// Writes one model for all ranks to the tensors, to evaluate or save it: the mean of the replicas. If the
  /// method sends compressed changes or fragments, it is the center instead, which costs no message but lacks
  /// the steps since the last exchanges. Collective. Call it after next() has returned nothing.
  void use_common_model();
  /// Gives this rank its own replica back, so that the run continues to the bit. Call it before next().
  void use_own_model();

  /// Ends the run: sends what is unsent, and leaves the common model in the tensors of all ranks. Collective.
  /// Throws InvalidArgument if this rank still has optimizer steps to take; see next_without_data().
  void finish();

  /// Returns the state of this rank. All ranks call it: after next() has returned nothing, or, unless
  /// depends_on_time(), before they compute the same gradient. It waits for an exchange that is in flight,
  /// but sends no array and changes no result.
  ///
  /// With `gathers_codec`, SyncState::codec is that of Reducer::save() instead, which fits any number of
  /// ranks.
  SyncState save(bool gathers_codec = false);
  /// Continues from a saved state; with the same options, to the bit, unless depends_on_time(). First load
  /// this rank's own model and optimizer, after the constructor, which overwrites them. Collective. Call it
  /// before the first next(), or after next() has returned nothing.
  ///
  /// Throws InvalidArgument on every rank if a state is incomplete, belongs to another rank, method or model,
  /// or is of another step than those of the other ranks.
  void restore(const SyncState& state);

 private:
  class Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace tutti
