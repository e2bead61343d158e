#pragma once

#include <cstddef>
#include <cstdint>
#include <limits>
#include <memory>
#include <optional>
#include <ranges>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "tutti/communicator.hpp"
#include "tutti/membership.hpp"
#include "tutti/reducer.hpp"
#include "tutti/state.hpp"
#include "tutti/synchronizer_advanced.hpp"

/// Data-parallel training for your own trainer, with `bsp` (synchronous SGD), `local` (local SGD), or `auto`,
/// which chooses between the two. The trainer keeps its loop, model, optimizer and data:
///
///     tutti::Synchronizer sync(world, {{.name = "w", .values = w, .gradient = g}}, {.method = "auto"});
///     sync.resume("run");                         // continues from the newest checkpoint, if there is one
///     while (const auto step = sync.begin(1000)) {  // until the run has completed 1000 steps
///       backward(part_of_batch(step->batch, step->rank, step->ranks), w, g);
///       if (const auto update = sync.reduce()) optimizer.step(w, g, update->rate_factor * learning_rate);
///     }
///     sync.checkpoint("run");
///     sync.finish();                              // now all ranks have the same model
///
/// A trainer needs only the part of this header up to finish(). docs/guides/cpp.md is the guide.
namespace tutti {

/// Settings of a Synchronizer. They must be the same on every rank, except where noted.
struct SyncOptions {
  /// The method with its options, and optionally a codec: "bsp", "bsp+int8", "local:period=16+int4" or
  /// "auto". docs/guides/slow-networks.md helps to choose, and `tutti train --list-sync` lists all methods.
  std::string method = "bsp";
  /// The total number of training steps, or 0 if it is unknown. `local` and `auto` plan the end of the run
  /// with it. An elastic run that ends before this step can be resumed.
  std::uint64_t steps = 0;
  /// Buckets, codec, order of additions and seed. `uneven_inputs` and `missing_gradients` must keep their
  /// defaults, and `shards` requires `bsp`. By default, a gradient is the mean over the rank's own batch;
  /// with Op::sum, the program has divided it by the global batch size.
  ///
  /// On a GPU, set `reducer.stream` to the CUDA stream of the trainer. All accesses to tensors and gradients
  /// are then ordered on that stream, and gradient() and totals() are in GPU memory; see docs/guides/gpus.md.
  ReducerOptions reducer = {};
  /// Whether ranks may run out of data at different steps; see Synchronizer::next_without_data(). This costs
  /// one small message that overlaps with each exchange, and has no effect with ReducerOptions::shards.
  bool uneven_data = true;
  /// The number of values, such as the loss, that are summed with the gradients; see Synchronizer::totals().
  std::size_t totals = 0;
  /// β₁ and β₂, if the optimizer is Adam or AdamW; they may differ between ranks. List the moments with
  /// Role::momentum and Role::second_moment, both in the same order. Runs with fewer than 500 `steps` then
  /// get a larger Request::rate_factor for local steps (see "Short runs" in docs/reference/methods.md), and
  /// `auto` corrects the moments when it returns to `bsp`.
  std::optional<std::pair<double, double>> adam_betas = {};

  SyncHooks hooks = {};           ///< for the authors of frameworks
  ResearchOptions research = {};  ///< for experiments
};

/// Returns whether the method is `auto`, and neither its options nor SyncHooks::lists_optimizer_state rule
/// out a return from local steps to `bsp`. A framework can ask this before it lists state that only a return
/// needs. The result is false for an invalid method, which the constructor of Synchronizer reports.
TUTTI_API bool may_return_to_bsp(const SyncOptions& options);

/// Keeps the replicas of a model together while each rank trains on its own data.
///
/// **Steps.** A step of the run is one batch for each rank. When begin() returns nothing, all ranks have
/// reached the same step, which is the place to evaluate and to save a checkpoint. Between steps, the program
/// may call its own collectives, unless ranks skip steps (`pace=`) or differ in their number of batches.
///
/// **Errors.** Functions that communicate throw the errors of an allreduce, and DivergenceError if the model
/// is no longer finite. Afterwards, only step(), save() and the destructor may be used. A gradient with NaN
/// or Inf is passed on with a warning, so that the program can skip the step. Under `bsp`, a warning also
/// reports replicas that drift apart, which means that the ranks have not applied the same updates.
///
/// **Timeouts.** The timeout of the communicator counts only the time in which no rank takes a step or
/// transfers data. It must exceed the longest step, evaluation and checkpoint.
///
/// Only one thread at a time may use a Synchronizer. The communicator and the memory of the tensors must
/// outlive it. If it is destroyed without finish() while other ranks are still training, they get an error.
class TUTTI_API Synchronizer {
 public:
  /// As the `until` argument of begin() and next(): no step limit.
  static constexpr std::uint64_t forever = std::numeric_limits<std::uint64_t>::max();

  /// What a tensor holds, which determines how it is synchronized. Checkpoints contain all tensors.
  enum class Role : std::uint8_t {
    parameter,  ///< has a gradient
    /// Has no gradient, but acts on training, such as a codebook. As in PyTorch's DDP, all ranks take the
    /// values of one rank. See "Buffers" in docs/reference/methods.md.
    buffer,
    momentum,       ///< optimizer state: SGD's momentum buffer, or Adam's `exp_avg`
    second_moment,  ///< optimizer state: Adam's `exp_avg_sq`
    /// A buffer that does not act on training, such as the running variance of batch normalization, or that
    /// is constant. It is averaged only for evaluation and at the end.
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
  /// List the parameters in the order of the forward pass.
  struct Tensor {
    std::string name;  ///< unique among the parameters
    /// In host or GPU memory. If empty, SyncHooks::read and write access `count` elements, and {nullptr, 0,
    /// DType::bf16} declares that these elements are bf16.
    Values values = {};
    /// The trainer's own gradient buffer for a parameter, with as many elements, in host or GPU memory. tutti
    /// reads the gradient from it and writes the result back. If empty, the trainer uses gradient() instead.
    Values gradient = {};
    std::size_t count = 0;  ///< needed only without `values`
    std::size_t rows = 0;   ///< as in Reducer::Parameter
    Role role = Role::parameter;
    bool compress = true;  ///< if false, this parameter is sent exactly, even if there is a codec
    /// For local:fragments=F, the fragment of this parameter. The numbers must rise from 0 to F - 1 along the
    /// list. If all are 0, the model is cut into fragments of equal size.
    std::size_t fragment = 0;
  };

  /// Describes the gradient to compute, or the optimizer step to take. The first three members matter only to
  /// programs that call next().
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
    std::uint64_t update = 0;  ///< for an optimizer step: its number, from 1, for Adam's bias correction
    float rate_factor = 1;     ///< for an optimizer step: multiply the learning rate by this factor
    /// Above 1 in a local step that the ranks of a node or site take together, as `auto` may choose. Only so
    /// many ranks then share the gradient and totals().
    Rank replica_ranks = 1;
    /// Of the samples of the global batch number `batch`, take every one whose index modulo `ranks` is
    /// `rank`. The order of the data then stays the same when `ranks` changes, in an elastic run or after
    /// resume().
    Rank rank = 0;
    Rank ranks = 1;  ///< see `rank`
  };

  /// Broadcasts rank 0's parameters and buffers; only tensors that differ are sent. Collective and blocking.
  /// Throws InvalidArgument for invalid tensors or options, and MismatchError if ranks disagree on them.
  Synchronizer(Communicator& communicator, std::vector<Tensor> tensors, const SyncOptions& options = {});

  // ---- The training loop

  /// Completes the previous step, which may change the tensors, and begins the next one. Returns nothing, on
  /// all ranks, once the run has completed `until` steps or a rank has called request_stop(). A later call
  /// continues the run. All ranks pass the same `until`.
  ///
  /// Throws InvalidArgument if reduce() has not followed the previous begin(), and for the methods of papers
  /// that do not wait for all ranks, which need next().
  std::optional<Request> begin(std::uint64_t until = forever);

  /// Tells tutti that the backward pass has written the gradient of a parameter, so that its reduction
  /// overlaps with the rest of that pass. Do not change the gradient until reduce() has returned. Optional,
  /// except with ReducerOptions::shards. Gradients are sent last tensor first, whatever the order of the
  /// calls.
  void ready(std::size_t tensor);

  /// Call this function after the backward pass. It leaves the gradient that the optimizer must apply in the
  /// gradient buffers: the mean over all ranks under `bsp`, and the rank's own in a local step. Returns
  /// nothing if an elastic run has lost the step in a failure; then skip the optimizer.
  std::optional<Request> reduce();

  /// Writes one model for all ranks to the tensors, to evaluate or export it: the mean of the replicas. With
  /// a codec of under 16 bits per value, their deltas are sent as int4. Training is not affected. Collective;
  /// call it after the optimizer step, or before the backward pass.
  void use_averaged_model();
  /// Restores this rank's own replica, so that the run continues bit for bit. Call it before the next step.
  void use_own_model();

  /// Saves all tensors, the state of the method and its codec, and `program_state` in `directory`. The latter
  /// is for small things such as the best loss so far. Collective; call it after the optimizer step, or
  /// before the backward pass.
  ///
  /// Rank 0 writes one file, checkpoint.tutti, atomically and durably, and keeps the previous one if there is
  /// room. The other ranks send only what differs from rank 0, so nodes need not share the directory. In an
  /// elastic run, which must have called resume(), each member saves its own replica without waiting for the
  /// others, unless the directory has a checkpoint that is as new, or the member has not joined the run yet.
  ///
  /// Throws SystemError if the file cannot be written, and InvalidArgument if the directory has checkpoints
  /// of another run than the one that this Synchronizer has begun or resumed. In both cases, all ranks throw,
  /// the newest checkpoint is intact, and training can go on.
  void checkpoint(const std::string& directory, const State& program_state = {});

  /// Continues from the newest complete checkpoint that any node has in `directory`, which may also name one
  /// file. Returns the program state, or nothing if there is no checkpoint. Collective; call it before the
  /// first step.
  ///
  /// A fixed job with the same method and number of ranks gives each rank its own tensors and program state,
  /// and continues bit for bit unless depends_on_time(). Otherwise, all ranks get the same model (the
  /// averaged one, if a fixed job has saved it), and the optimizer state and the program state of the rank
  /// that wrote the file.
  ///
  /// Throws InvalidArgument on all ranks, and changes no file, if the directory has checkpoints but none can
  /// be used: if they are damaged, belong to another model, or are on a node that is not part of the job.
  std::optional<State> resume(const std::string& directory);

  /// Ends the run, and leaves the mean of the replicas in every rank's tensors. A last allreduce averages the
  /// deltas that have not been sent yet; with a codec of under 16 bits per value, it uses int8. Collective.
  /// Throws InvalidArgument if this rank still has optimizer steps to take; see next_without_data().
  void finish();

  // ---- Further calls for the training loop

  /// Completed steps of the run. It is equal on all ranks after begin() or next() has returned nothing.
  std::uint64_t step() const;

  /// SyncOptions::totals values that are summed with the gradient, and are never compressed. Write them
  /// before the first ready() of a step, and read them after reduce(). A local step leaves them as they are.
  std::span<float> totals();
  /// The fp32 gradient buffer of a parameter without Tensor::gradient. Overwrite it in each step. The view is
  /// valid until the next call of begin(), reduce() or next(). Throws InvalidArgument outside of a step, or
  /// if the tensor is not a parameter.
  std::span<float> gradient(std::size_t tensor);
  /// The gradient() buffers of all parameters, concatenated.
  std::span<float> gradients();

  /// Sets the local and global batch size, in samples, for this and later gradients. By default, all ranks
  /// have equal batches, so a site counts by its ranks. bsp, local and auto weight each replica by its part
  /// of the samples, and so does a registry. Methods that do not wait for all ranks need Op::sum for that.
  ///
  /// `global` must be the same on all ranks. With a Membership it may be 0, which stands for the sum over the
  /// members; then make the first call before the first step. Throws InvalidArgument.
  void set_batch_size(std::uint64_t own, std::uint64_t global);

  /// Asks all ranks to stop at their next exchange, for example after a signal. Any rank may call it alone.
  void request_stop();
  /// Whether request_stop() on some rank is the reason why begin() or next() has returned nothing.
  bool is_stopped() const;

  /// This rank's measurements so far. Not collective.
  SyncStatistics statistics() const;

  // ---- Elastic runs. What these comments say about next() also applies to begin() and reduce().

  /// Trains in an elastic run, with bsp, local or auto; see docs/guides/fault-tolerance.md. `members` must be
  /// unused and must outlive this object. The constructor does not block. The first next() joins the run and
  /// receives the parameters, buffers, optimizer state, method state and step from a rank that has them.
  /// Tensors on a GPU need ReducerOptions::stream. Throws InvalidArgument.
  ///
  /// - When a rank fails or a process joins, next() and finish() continue in the next generation. A gradient
  ///   may be dropped, giving two gradient requests in a row, and the step may jump. Select each batch by
  ///   Request::batch, rank and ranks, and end the loop based on the step. An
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
  ///   PeerLostError if the run has ended without this process. MembershipOptions::on_wait may call save(),
  ///   request_stop() and leave(). leave() ends the wait, and so does request_stop() once there are fewer
  ///   than `min_ranks` members. The process has then left the run, and next() reports a stop from then on.
  Synchronizer(Membership& members, std::vector<Tensor> tensors, const SyncOptions& options = {});
  /// Makes all ranks of `site` one member of an elastic run. Sites may differ in size. Each rank has the
  /// whole model and a Membership of its own, whose rank() and size() count sites. Collective.
  ///
  /// All ranks get the same requests. Each writes the gradient of its own batch to gradient(), and the site
  /// reduces them in every step. So next(), next_without_data() and finish() are collective over `site`. Its
  /// rank 0 does everything between sites; only its save() returns more than the step, and only its restore()
  /// has an effect, whereas checkpoint() and resume() are collective over the site. If a rank fails, the site
  /// leaves the run, and its other ranks get PeerLostError: restart the job, which then joins again. Throws
  /// InvalidArgument for ReducerOptions::shards.
  Synchronizer(Membership& members, Communicator& site, std::vector<Tensor> tensors,
               const SyncOptions& options = {});

  /// Leaves an elastic run without waiting for the other members, which go on, and lack this member's steps
  /// since the last exchange. If all leave, later processes can resume the run from a saved state. The
  /// tensors keep this replica. Afterwards, only save(), step() and statistics() may be used.
  ///
  /// Call it where save() is allowed. It writes to the store, so if time is short, save first. Collective
  /// over a site. Inside MembershipOptions::on_wait, it only ends the wait: the program then sees a stop, and
  /// can still call checkpoint() and finish(). Throws InvalidArgument without a Membership.
  void leave();

  // ---- For the methods of papers, for uneven data, and for the authors of frameworks

  /// Completes the previous request and returns the next one: compute a gradient, or take an optimizer step.
  /// begin() and reduce() are both calls of next(), which also runs the methods that do not alternate between
  /// the two requests. It may communicate, wait, and change the tensors.
  ///
  ///     while (const auto request = sync.next(1000)) {
  ///       if (request->wants_gradient)
  ///         backward(batch(request->batch), w, sync.gradient(0));
  ///       else
  ///         optimizer.step(w, sync.gradient(0), request->rate_factor * rate(request->step));
  ///     }
  ///
  /// Returns nothing under the same conditions as begin(). Unless traits() has `is_lockstep`, changing
  /// `until` before that throws InvalidArgument, and the program may call its own collectives only then. In
  /// such methods, fast ranks take more batches, so Request::step can repeat or jump. It also jumps on a rank
  /// with a pace below 1. So evaluate and save at the steps that you pass as `until`, not at `step % n == 0`.
  std::optional<Request> next(std::uint64_t until = forever);

  /// Replaces begin() or next() on a rank that has run out of data, and cancels a pending gradient request.
  /// The rank keeps merging the other ranks' results, so it may be asked for optimizer steps. Returns nullopt
  /// when next() does on the other ranks, or when no rank has data left. A loop that counts its own steps
  /// ends like this:
  ///
  ///     while (const auto request = sync.next_without_data()) optimizer.step(w, sync.gradient(0), …);
  std::optional<Request> next_without_data(std::uint64_t until = forever);

  /// Averages gradient() and sums totals() over the ranks of this node or site, but leaves the request for
  /// the gradient open. This is for frameworks that need the mean at the end of each backward pass, before
  /// they know whether an optimizer step or another pass follows. It may be called several times in a step,
  /// and ranks may differ in how often they call it. If it has been called, next() averages the gradient
  /// again only if ready() has been called since.
  ///
  /// Collective over the replica. Throws InvalidArgument unless a gradient is requested with
  /// Request::replica_ranks above 1, and ReducerOptions::op is Op::average.
  void average_in_replica();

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

  /// How the state of the ranks can differ after next() has returned nullopt.
  enum class Replicas : std::uint8_t { identical, optimizers_differ, parameters_differ };

  /// Whether results depend on the speed of ranks and network.
  bool depends_on_time() const;
  /// Further properties of the method.
  SyncTraits traits() const;
  /// Whether parameters or optimizer states can differ between ranks after next() has returned nullopt.
  Replicas replicas() const;

  /// For a program with a checkpoint format of its own: returns what this rank needs to resume the run,
  /// besides its own model and optimizer. Call it after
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

  Synchronizer(Synchronizer&&) noexcept;
  Synchronizer& operator=(Synchronizer&&) noexcept;
  Synchronizer(const Synchronizer&) = delete;
  Synchronizer& operator=(const Synchronizer&) = delete;
  ~Synchronizer();

 private:
  class Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace tutti
