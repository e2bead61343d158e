#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <memory>
#include <optional>
#include <ranges>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "tutti/communicator.hpp"
#include "tutti/membership.hpp"
#include "tutti/reducer.hpp"
#include "tutti/state.hpp"

/// Trains your own model with a synchronization method: `bsp` (synchronous SGD), `local` (local SGD, with its
/// variant `diloco`), or `auto`, which chooses between them. docs/methods.md also has reproductions of
/// papers. The program keeps its loop, model, optimizer and data, and asks what to do next. There are two
/// answers: compute a gradient, or take an optimizer step.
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

/// Settings of a Synchronizer. All but the callbacks, `adam_betas` and `measures_distance` must be the same
/// on every rank.
struct SyncOptions {
  /// Name and options of the method, such as "local:period=16:fragments=2:delay=3". `tutti train --list-sync`
  /// lists them. `subnet` and `codistill` change the model itself, so only `tutti train` offers them.
  ///
  /// "auto" measures the job, chooses a method and a codec, and prints them as METHOD+CODEC. That form is
  /// accepted here too, for built-in codecs. "auto:pace=on" also lets slow ranks skip steps.
  std::string method = "bsp";
  /// Total number of training steps, or 0 if unknown. `sync-switch` and `smooth-switch` require it for their
  /// schedules. If it is set, `local` averages the replicas after the last step, and `auto` takes it into
  /// account when it chooses how often to synchronize. Below 500, both may scale the learning rate of Adam;
  /// see `adam_betas`. An elastic run that ends before this step can be resumed.
  std::uint64_t steps = 0;
  /// Codec, buckets, order of additions and seed. The codec compresses what the method sends: gradients or
  /// deltas. Methods that send whole replicas reject a codec.
  ///
  /// With Op::average, a gradient is the mean over the rank's own batch. With Op::sum, it is already divided
  /// by the global batch size, and is always stored in gradient(). `shards` requires the bsp method.
  /// `uneven_inputs` and `missing_gradients` must keep their defaults.
  ///
  /// With `stream`, gradient(), totals() and the spans of `read` and `write` are on the GPU, and all accesses
  /// to them and to tensors on the GPU are ordered on that stream. bsp, local, easgd and auto then compute
  /// and encode there, with the bits of the host; see docs/gpus.md. next() waits until an exchange has
  /// succeeded, so the result of a failed call never reaches the model. The other methods work on copies in
  /// host memory.
  ReducerOptions reducer = {};
  /// Whether ranks may run out of data at different steps; see Synchronizer::next_without_data(). Costs one
  /// small message per exchange, overlapped with the exchange. Has no effect with ReducerOptions::shards.
  bool uneven_data = true;
  /// Number of values, such as the loss, that are summed with the gradients; see totals().
  std::size_t totals = 0;
  /// If true, the constructor leaves the tensors alone, so that the program can load weights later. Begin the
  /// run with restore(), which then broadcasts rank 0's model unless the state has per-rank entries.
  bool defers_broadcast = false;

  /// Reads a tensor that has no `values`, for example because it is strided. The span starts at element
  /// `offset` of the tensor. Called only from within Synchronizer functions, on the caller's thread.
  std::function<void(std::size_t tensor, std::size_t offset, std::span<float> to)> read = {};
  /// The counterpart of `read`. It may round the values to bf16 or fp16.
  std::function<void(std::size_t tensor, std::size_t offset, std::span<const float> from)> write = {};
  /// Returns true if a tensor with Role::buffer has not changed since the run began. Without this function,
  /// each exchange reads all buffers to find that out. Called on the same terms as `read`.
  std::function<bool(std::size_t tensor)> is_constant = {};

  /// With a Membership: serializes program state that is not in the tensors, such as counters and the
  /// learning-rate schedule. The bytes go to a joining process, and from rank 0 to all in finish(). If
  /// `with_optimizer` is set, they must include the optimizer state; tensors with an optimizer role are then
  /// not sent. Called on the same terms as `read`.
  std::function<std::string(bool with_optimizer)> pack_state = {};
  /// Restores what `pack_state` serialized. Set both or neither.
  std::function<void(std::string_view bytes)> unpack_state = {};

  /// Methods that do not wait for stragglers queue the results that a straggler has not applied yet. Once its
  /// queue reaches this size, all ranks wait for it. The capacity is at least 4 results and at most 32.
  /// The default is a quarter of the available memory, divided among the ranks of a node.
  std::optional<std::size_t> max_queued_bytes = {};
  /// Key-value pairs on which all clients of a registry must agree. Defaults to the parameters' names and
  /// sizes.
  std::vector<std::pair<std::string, std::string>> registry_identity = {};

  /// Called on rank 0 with each journal line: a JSON object that records timing-dependent decisions.
  std::function<void(std::string_view line)> on_journal = {};
  /// A journal to replay, as newline-terminated lines. The run repeats its decisions, and is bit-identical if
  /// the program selects its data by Request::batch and passes the same steps to next(). A journal whose sums
  /// had another Order, or followed other nodes and sites, is refused.
  std::string replay = {};
  /// Whether this rank computes SyncStatistics::distance, which takes a pass over the model in each exchange.
  bool measures_distance = false;
  /// β₁ and β₂, if the optimizer is Adam or AdamW. List its moments with Role::momentum and
  /// Role::second_moment, both in the same order, and take its step count from Request::update. Adam's local
  /// steps are shorter than those of bsp, and in a short run Request::rate_factor then makes up for that; see
  /// "Short runs" in docs/methods.md. `auto` also corrects the moments when it returns to bsp.
  std::optional<std::pair<double, double>> adam_betas = {};
  /// For a model that is sharded over the ranks of a replica, with a Synchronizer for each shard: replaces
  /// each value by its maximum over those ranks. `auto` and `pace=auto` need this function to choose the same
  /// plan and pace for all shards. Called on the same terms as `read`, by all of those ranks together, which
  /// must also run out of data and call request_stop() together. Not for use with a Membership.
  std::function<void(std::span<double> values)> max_over_shards = {};
};

/// Measurements of one rank. With a Membership, the three counts of exchanges are those of the whole run, and
/// a newcomer inherits them. No count is part of a saved state.
struct SyncStatistics {
  /// How often gradients or parameters of other ranks were merged. The averaging in finish() counts only if
  /// it sends deltas, as `local` does.
  std::uint64_t exchanges = 0;
  /// How many exchanges the method has called for. After finish(), it exceeds `exchanges` only by those that
  /// a diverged replica has spoiled, whose deltas went with a later exchange.
  std::uint64_t exchanges_due = 0;
  /// How often an exchange was spoiled, or broken off by a failure or a change of members; the next
  /// generation repeats the latter. Each gives a warning with its cause.
  std::uint64_t exchanges_dropped = 0;
  /// Payload of the messages that this rank has sent since construction, on the given communicator and on
  /// those of the Synchronizer. Shared memory needs no messages, and traffic to a registry is not counted.
  std::uint64_t sent_bytes = 0;
  /// Age, in steps, of what the last exchange merged. Empty for lockstep methods; methods that run in rounds
  /// report it only on rank 0.
  std::optional<double> staleness = {};
  /// |replica - mean| / |mean| before the last merge of parameters; see SyncOptions::measures_distance.
  std::optional<double> distance = {};
  double pace = 1;          ///< the fraction of the run's steps that this rank now takes
  std::uint64_t drops = 0;  ///< how often this rank's replica diverged and was reset to the global model
  std::string plan = {};    ///< what the method "auto" now runs, as METHOD+CODEC; empty before the first step
  /// The factor by which a short run scales Adam's learning rate, or would scale it if SyncOptions::steps
  /// were set. It is a mean over the first 500 steps, and 1 for other runs; see "Short runs" in
  /// docs/methods.md.
  double shortfall = 1;
};

/// Properties of a method with its options, for programs that support any method.
struct SyncTraits {
  /// Whether every step averages the gradients of all ranks. Nothing is then in flight between steps.
  bool is_bulk_synchronous = false;
  /// Whether ranks exchange at agreed steps of the run, and wait for each other there, as in bsp and local.
  bool is_lockstep = false;
  /// Whether slow ranks of such a method may skip steps, as with local:pace=… and auto:pace=on.
  bool skips_steps = false;
  /// Whether the method may keep state that began as the model, such as a global model. Weights that are
  /// loaded after the first next() then need Synchronizer::restore().
  bool remembers_model = false;
  /// Whether it writes to the parameters. An optimizer with its own copy of them would undo that.
  bool averages_parameters = false;
  bool has_outer_momentum = false;    ///< whether its outer optimizer may have momentum
  bool has_phases = false;            ///< whether it changes at a planned step, as after a warm-up
  bool depends_on_gradients = false;  ///< whether their values decide in which steps ranks exchange
  bool changes_momentum = false;      ///< whether it writes to tensors with Role::momentum
};

/// Decides when a rank computes, when it updates its model, and when and how ranks combine their results.
///
/// **Steps.** A step of the run is one batch for each rank. In methods that do not wait for slow ranks, fast
/// ranks take more of these batches, so Request::step can repeat or jump. A rank with a pace below 1 gets no
/// request for the steps that it skips, so Request::step jumps, while Request::batch goes through all of its
/// data. Evaluate and save at the steps that you pass to next(), not at those with `step % n == 0`.
///
/// **Global model.** Methods with local steps keep the model that the last exchange has produced, the *global
/// model*. A replica's *delta* is the replica minus the global model: the negative of DiLoCo's
/// pseudo-gradient.
///
/// **Your own collectives** are safe after next() or next_without_data() has returned nullopt. They are also
/// safe between any two requests if traits() has `is_lockstep` but not `skips_steps`, and all ranks have the
/// same number of batches. At other times they can deadlock, because a rank blocked in one stops contributing
/// to the others.
///
/// **Errors.** Functions that communicate throw the errors of allreduce; afterwards only step(), save() and
/// the destructor may be used. Gradients are passed on as they are, so that the program can skip a step. A
/// rank logs a warning if its own gradient contains NaN or Inf.
///
/// **Timeouts.** While a Synchronizer exists, the timeout of its communicator counts only the time in which
/// no rank takes a step or transfers data. The timeout must exceed the longest step, evaluation and
/// checkpoint.
///
/// **Diverged replicas.** The method local drops a replica from an exchange if it is not finite, or has moved
/// far more than the others. It warns, resets the replica to the global model, clears the tensors with an
/// optimizer role, and restarts Request::update. The third drop within a few periods throws InvalidArgument
/// on every rank; with a Membership, it throws Error on that rank only. If all replicas diverge, or in other
/// methods if any is not finite, the exchange throws InvalidArgument on every rank, or in gossip an Error on
/// the ranks that see it.
///
/// Only one thread at a time may use a Synchronizer. Its communicator and its tensors' memory must outlive
/// it. If it is destroyed without finish() while other ranks are still training, they get an error, at the
/// latest when this rank makes another collective call or destroys its communicator.
class TUTTI_API Synchronizer {
 public:
  /// As the `until` argument of next(): no step limit.
  static constexpr std::uint64_t forever = std::numeric_limits<std::uint64_t>::max();

  /// What a tensor holds, which determines how it is synchronized.
  enum class Role : std::uint8_t {
    parameter,  ///< has a gradient
    /// Has no gradient, but acts on training, such as a codebook. As in PyTorch's DDP, all ranks take the
    /// values of one rank: after the first step, in each step of bsp or once in a period, and for the
    /// averaged model. See "Buffers" in docs/methods.md. It never passes through a codec, and may be
    /// infinite.
    buffer,
    /// Optimizer state: SGD's momentum buffer, or Adam's `exp_avg`. A method's `optimizer-state=` option says
    /// how it is synchronized. It is also sent to ranks that join an elastic run.
    momentum,
    /// Optimizer state: Adam's `exp_avg_sq`. The method options `optimizer-state=average` and
    /// `second-moment=N` average it across ranks. It is also sent to ranks that join an elastic run.
    second_moment,
    /// A buffer that does not act on training, such as the running variance of batch normalization, or that
    /// is constant. Exchanges neither read nor send it, and the averaged model has the mean of all ranks.
    statistic
  };

  /// The memory of a tensor: a container or span of fp32, bf16 or fp16 values, {pointer, count}, or {address,
  /// count, DType::bf16}. Methods compute in fp32, and round what they write.
  ///
  /// Without a codec, the gradient of a bf16 parameter travels between nodes as bf16, so its mean is rounded.
  /// It stays in fp32 with `compress = false`, in canonical order, with shards, and with a named algorithm.
  struct Values : View {
    using View::View;

    template <std::ranges::contiguous_range Range>

    requires std::ranges::borrowed_range<Range> Values(
        Range&& range)  // NOLINT(google-explicit-constructor,bugprone-forwarding-reference-overload)
        : View(std::ranges::data(range), std::ranges::size(range)) {}
  };

  /// One of the program's tensors. Functions refer to it by its index in the list passed to the constructor.
  /// List the parameters in forward-pass order.
  struct Tensor {
    std::string name;  ///< unique among the parameters
    /// In host or GPU memory. If empty, SyncOptions::read and write access `count` elements; pass
    /// {nullptr, 0, DType::bf16} to declare that these are bf16, or fp16, so that broadcasts send half as
    /// much.
    Values values = {};
    std::size_t count = 0;  ///< needed only without `values`
    std::size_t rows = 0;   ///< as in Reducer::Parameter
    Role role = Role::parameter;
    bool compress = true;  ///< if false, this parameter is sent exactly, even if there is a codec
    /// For local:fragments=F, the fragment of this parameter. The numbers must rise from 0 to F - 1 along the
    /// list. If all are 0, the model is cut into fragments of equal size.
    std::size_t fragment = 0;
  };

  /// What the program must do before it calls next() again.
  struct Request {
    /// If true, compute the gradient of a batch. Otherwise take one optimizer step.
    bool wants_gradient = false;
    /// For a gradient: whether it must be written to gradient(). For an optimizer step: whether gradient()
    /// and totals() hold sums over several ranks. If false, the step uses this rank's last gradient, which
    /// may have stayed in the caller's tensors.
    bool shares_gradient = false;
    bool blocks = false;       ///< whether the following call to next() may wait for other ranks
    std::uint64_t batch = 0;   ///< for a gradient: index of the batch on this rank, from 0
    std::uint64_t step = 0;    ///< completed steps of the run, for the learning-rate schedule
    std::uint64_t update = 0;  ///< number of this optimizer step, from 1, for Adam's bias correction
    float rate_factor = 1;     ///< learning-rate multiplier, for asynchronous methods and short runs
    /// Above 1 in a local step that the ranks of a node or site take together, as `auto` may choose. Only so
    /// many ranks then share the gradient and totals().
    Rank replica_ranks = 1;
  };

  /// How the state of the ranks can differ after next() has returned nullopt.
  enum class Replicas : std::uint8_t { identical, optimizers_differ, parameters_differ };

  /// Broadcasts rank 0's parameters and buffers; only tensors that differ are sent. Collective and blocking.
  /// Throws InvalidArgument for invalid tensors or options, and MismatchError if ranks disagree on them.
  Synchronizer(Communicator& communicator, std::vector<Tensor> tensors, const SyncOptions& options = {});
  /// Trains in an elastic run, with bsp, local or auto; see docs/elastic.md. `members` must be unused
  /// and must outlive this object. The constructor does not block. The first next() joins the run and
  /// receives the parameters, buffers, optimizer state, method state and step from a rank that has them.
  /// Tensors on a GPU need ReducerOptions::stream. Throws InvalidArgument.
  ///
  /// - When a rank fails or a process joins, next() and finish() continue in the next generation. A gradient
  ///   may be dropped, giving two gradient requests in a row, and the step may jump. Select each batch by
  ///   Request::batch, Membership::rank() and Membership::size(), and end the loop based on the step. An
  ///   exchange that has failed is repeated, and a replica counts only for the steps that it was there for.
  /// - With local steps and more than 2^17 parameters, a newcomer downloads the global model and the outer
  ///   momentum while the others train. It begins at the global model, and keeps its own optimizer state and
  ///   Request::update.
  /// - Only next() and finish() communicate. Ranks do not synchronize at `until`, and may pass different
  ///   values. use_averaged_model() does not average: the tensors keep this rank's replica.
  ///   The result of save() omits codec state and in-flight exchanges, so any process can load it. Pass it to
  ///   restore() before the first next(); the run resumes from the newest state that any process has. A
  ///   state has the ID of its run, and next() throws InvalidArgument if another run is training.
  /// - finish() waits for the others, and ends the run for all processes. If that is before
  ///   SyncOptions::steps, or without them after request_stop(), later processes can resume the run. To go
  ///   alone, as after the notice of a spot machine, call leave().
  /// - next() and finish() throw the errors of Membership::next(), after which save() still works, and
  ///   PeerLostError if the run has ended without this process. MembershipOptions::on_wait may also call
  ///   save().
  Synchronizer(Membership& members, std::vector<Tensor> tensors, const SyncOptions& options = {});
  /// Makes all ranks of `site` one member of an elastic run. Sites may differ in size. Each rank has the
  /// whole model and a Membership of its own, whose rank() and size() count sites. Collective.
  ///
  /// All ranks get the same requests. Each writes the gradient of its own batch to gradient(), and the site
  /// reduces them in every step. So next(), next_without_data() and finish() are collective over `site`. Its
  /// rank 0 does everything between sites; only its save() returns more than the step, and only its restore()
  /// has an effect. If a rank fails, the site leaves the run, and its other ranks get PeerLostError: restart
  /// the job, which then joins again. Throws InvalidArgument for ReducerOptions::shards.
  Synchronizer(Membership& members, Communicator& site, std::vector<Tensor> tensors,
               const SyncOptions& options = {});
  Synchronizer(Synchronizer&&) noexcept;
  Synchronizer& operator=(Synchronizer&&) noexcept;
  Synchronizer(const Synchronizer&) = delete;
  Synchronizer& operator=(const Synchronizer&) = delete;
  ~Synchronizer();

  /// Completes the previous request and returns the next one. It may communicate, wait, and change the
  /// tensors.
  ///
  /// Returns nullopt, on all ranks, once the run has completed `until` steps or a rank has asked to stop.
  /// Later calls continue the run. All ranks pass the same `until`. Unless traits() has `is_lockstep`,
  /// changing it before nullopt has been returned throws InvalidArgument.
  std::optional<Request> next(std::uint64_t until = forever);

  /// Replaces next() on a rank that has run out of data, and cancels a pending gradient request. The rank
  /// keeps merging the other ranks' results, so it may be asked for optimizer steps. Returns nullopt when
  /// next() does on the other ranks, or when no rank has data left. A loop that counts its own steps ends
  /// like this:
  ///
  ///     while (const auto request = sync.next_without_data()) optimizer.step(w, sync.gradient(0), …);
  std::optional<Request> next_without_data(std::uint64_t until = forever);

  /// A parameter's gradient buffer, to be overwritten for each gradient request. The view is valid until the
  /// next call to next(). Throws InvalidArgument if no request is pending or the tensor is not a parameter.
  std::span<float> gradient(std::size_t tensor);
  /// The gradients of all parameters, concatenated.
  std::span<float> gradients();
  /// SyncOptions::totals values that travel with the gradient, and are never compressed. Write them before
  /// the first ready() of a step.
  std::span<float> totals();

  /// Marks a parameter's gradient as written, so that its reduction can overlap with the rest of the backward
  /// pass. Optional, except with ReducerOptions::shards. Gradients are sent last tensor first, regardless of
  /// the order of these calls.
  void ready(std::size_t tensor);

  /// Averages gradient() and sums totals() over the ranks of this node or site, but leaves the request for
  /// the gradient open. This is for frameworks that need the mean at the end of each backward pass, before
  /// they know whether an optimizer step or another pass follows. It may be called several times in a step,
  /// and ranks may differ in how often they call it. If it has been called, next() averages the gradient
  /// again only if ready() has been called since.
  ///
  /// Collective over the replica. Throws InvalidArgument unless a gradient is requested with
  /// Request::replica_ranks above 1, and ReducerOptions::op is Op::average.
  void average_in_replica();

  /// Sets the local and global batch size, in samples, for this and later gradients. By default, all ranks
  /// have equal batches, so a site counts by its ranks. bsp, local and auto weight each replica by its part
  /// of the samples, and so does a registry. Methods that do not wait for all ranks need Op::sum for that.
  ///
  /// `global` must be the same on all ranks. With a Membership it may be 0, which stands for the sum over the
  /// members; then make the first call before the first next(). Throws InvalidArgument.
  void set_batch_size(std::uint64_t own, std::uint64_t global);
  /// Sets the learning rate of this and later optimizer steps. Only registry:proximal=… needs it.
  void set_learning_rate(float rate);

  /// Lets the method "auto" skip steps on slow ranks from now on, as its option pace=on does from the start.
  /// This is for libraries that learn only during the run that the training loop can handle skipped steps.
  /// The call has no effect with pace=off, with other methods, or in an elastic run, where this is the
  /// default. All ranks call it before the first next(), or after the same next() has returned nullopt.
  void enable_pace();

  /// Returns whether the requested gradient is no longer needed, because the other ranks have moved on. The
  /// program may then abandon it and call next(). Waits up to `wait_seconds` for that to happen.
  bool is_late(double wait_seconds = 0);

  /// Asks all ranks to stop at their next exchange, for example after a signal. Any rank may call it alone.
  void request_stop();
  /// Whether the last nullopt from next() was caused by request_stop() on some rank.
  bool is_stopped() const;

  /// Completed steps of the run. It is equal on all ranks after next() has returned nullopt.
  std::uint64_t step() const;
  /// Whether results depend on the speed of ranks and network.
  bool depends_on_time() const;
  /// Further properties of the method.
  SyncTraits traits() const;
  /// Whether parameters or optimizer states can differ between ranks after next() has returned nullopt.
  Replicas replicas() const;
  /// This rank's measurements so far. Not collective.
  SyncStatistics statistics() const;

  /// Writes one model for all ranks to the tensors, to evaluate or save it: the mean of the replicas. With a
  /// codec of under 16 bits per value, their deltas are sent as int4. Training is not affected.
  /// Collective. Call it after next() has returned nullopt.
  void use_averaged_model();
  /// Restores this rank's own replica, so that the run continues bit for bit. Call it before next().
  void use_own_model();

  /// Ends the run, and leaves the mean of the replicas in every rank's tensors. A last allreduce averages the
  /// deltas that have not been sent yet; with a codec of under 16 bits per value, it uses int8. Collective.
  /// Throws InvalidArgument if this rank still has optimizer steps to take; see next_without_data().
  void finish();
  /// Leaves an elastic run without waiting for the other members, which go on, and lack this member's steps
  /// since the last exchange. If all leave, later processes can resume the run from a saved state. The
  /// tensors keep this replica. Afterwards, only save(), step() and statistics() may be used.
  ///
  /// Call it where save() is allowed. It writes to the store, so if time is short, save first. Collective
  /// over a site. Throws InvalidArgument without a Membership.
  void leave();

  /// Returns what this rank needs to resume the run, besides its own model and optimizer. Call it after
  /// next() has returned nullopt, or, if all ranks take all steps, before a gradient is computed. It waits
  /// for an exchange that is in flight, but changes no result. It is collective only with `gathers_codec`.
  ///
  /// | common entries | |
  /// |---|---|
  /// | `step` | completed steps of the run |
  /// | `ranks_differ` | 1 if ranks have different parameters or optimizer states, otherwise 0 |
  /// | `model_hash` | hash of the parameters' names and shapes |
  /// | `run_id` | with a Membership, a random number that identifies the run |
  /// | `method/…` | such as `method/center`, the global model |
  /// | `gathered_codec/…` | with `gathers_codec`, the result of Reducer::save(), for any number of ranks |
  ///
  /// | this rank's entries | |
  /// |---|---|
  /// | `updates`, `batch` | optimizer steps and batches so far; restore() takes `step` for a missing one |
  /// | `method/…` | such as an exchange in flight |
  /// | `codec/…` | without `gathers_codec`, the result of Reducer::save_local() |
  /// | `checksum`, `parameter_hash` | bind the state to the method, codec, rank, rank count and parameters |
  ///
  /// To resume with another method or rank count, restore only State::common().
  State save(bool gathers_codec = false);
  /// Resumes from a saved state. With the same options the run continues bit for bit, unless
  /// depends_on_time(). Load this rank's own model and optimizer before this call but after the constructor,
  /// which overwrites them. Collective. Call it before the first next(), or after next() has returned
  /// nullopt.
  ///
  /// Throws InvalidArgument on every rank if a state is incomplete or belongs to a different rank, method or
  /// model, or if the states were saved at different steps.
  void restore(const State& state);

 private:
  class Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace tutti
