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

/// Data-parallel training for your own training loop, with `bsp` (synchronous SGD), `local` (local SGD), or
/// `auto`, which chooses between the two. Your program keeps its loop, model, optimizer and data:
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
/// Most programs need only the part of this header up to finish(). See docs/guides/cpp.md for a guide, and
/// docs/concepts.md for terms such as replica and site.
namespace tutti {

/// Settings of a Synchronizer. They must be the same on every rank, except where noted.
struct SyncOptions {
  /// The method with its options, and optionally a codec that compresses what the method sends: "bsp",
  /// "bsp+int8", "local:period=16+int4" or "auto". docs/guides/slow-networks.md helps to choose, and `tutti
  /// train --list-sync` lists all methods.
  std::string method = "bsp";
  /// The total number of training steps, or 0 if it is unknown. `local` and `auto` use this number to plan
  /// the end of the run. An elastic run that ends before this step can be resumed.
  std::uint64_t steps = 0;
  /// The bucket sizes, codec, reduction order and seed. `uneven_inputs` and `missing_gradients` must keep
  /// their defaults, and `shards` requires `bsp`. By default, tutti expects each gradient to be the mean over
  /// the rank's own batch. With Op::sum, the program must divide the gradient by the global batch size
  /// instead.
  ///
  /// On a GPU, set `reducer.stream` to the CUDA stream of your training loop. All accesses to tensors and
  /// gradients are then ordered on that stream, and gradient() and totals() are in GPU memory; see
  /// docs/guides/gpus.md.
  ReducerOptions reducer = {};
  /// Whether ranks may run out of data at different steps; see Synchronizer::next_without_data(). The option
  /// adds one small message to each exchange. Codecs with residuals, such as `int4`, wait for that
  /// message; otherwise it overlaps with the exchange. It has no effect with ReducerOptions::shards.
  bool uneven_data = true;
  /// The number of values, such as the loss, that are summed with the gradients; see Synchronizer::totals().
  std::size_t totals = 0;
  /// β₁ and β₂, if the optimizer is Adam or AdamW. They may differ between ranks. Also list Adam's moments as
  /// tensors with Role::momentum and Role::second_moment, both in the same order. In a run with fewer than
  /// 500 `steps`, scale-rate=on then raises the learning rate of local steps through Request::rate_factor
  /// (see "Short runs" in docs/reference/methods.md). `auto` also corrects the moments when it returns to
  /// `bsp`.
  std::optional<std::pair<double, double>> adam_betas = {};

  SyncHooks hooks = {};           ///< for the authors of frameworks
  ResearchOptions research = {};  ///< for experiments
};

/// Returns whether the method is `auto` and may switch from local SGD back to `bsp`. The options of the
/// method and SyncHooks::lists_optimizer_state can rule that out. A framework can call this function to avoid
/// listing optimizer state that only such a switch needs. For an invalid method, the result is false, and the
/// constructor of Synchronizer reports the error.
TUTTI_API bool may_return_to_bsp(const SyncOptions& options);

/// Synchronizes the replicas of a model, which are its copies on the ranks, while each rank trains on its own
/// data.
///
/// **Steps.** In one step of the run, each rank processes one batch. When begin() returns nothing, all ranks
/// have reached the same step, so this is the place to evaluate and to save a checkpoint. The program may
/// call its own collectives between steps, unless stragglers skip steps (the option `pace=`) or the ranks
/// have different numbers of batches.
///
/// **Errors.** Functions that communicate throw the errors of an allreduce, and DivergenceError if the model
/// is no longer finite. After such an error, only step(), save() and the destructor may be used. A gradient
/// with NaN or Inf is no error: tutti prints a warning and returns the gradient, so that the program can skip
/// the step. Under `bsp`, tutti also warns if the replicas drift apart, which means that the ranks have not
/// applied the same updates.
///
/// **Timeouts.** The timeout of the communicator counts only the time in which no rank takes a step or
/// transfers data. Set it longer than your longest step, evaluation or checkpoint.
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
    /// A tensor that has no gradient but affects training, such as a codebook. As in PyTorch's DDP, all ranks
    /// copy its values from one rank. See "Buffers" in docs/reference/methods.md.
    buffer,
    momentum,       ///< optimizer state: SGD's momentum buffer, or Adam's `exp_avg`
    second_moment,  ///< optimizer state: Adam's `exp_avg_sq`
    /// A buffer that is constant or does not affect training, such as the running variance of batch
    /// normalization. It is averaged only for an evaluation and at the end of the run.
    statistic
  };

  /// The memory of a tensor: a container or span of fp32, bf16 or fp16 values, {pointer, count}, or {address,
  /// count, DType::bf16}. Methods compute in fp32, and round their results to the type of the tensor.
  ///
  /// Without a codec, the gradient of a bf16 parameter is sent between nodes as bf16, so its mean is rounded.
  /// The gradient is sent as fp32 instead if you set `compress = false`, the canonical order,
  /// ReducerOptions::shards or ReducerOptions::algorithm.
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
    /// The values, in host or GPU memory. If empty, tutti accesses `count` elements through SyncHooks::read
    /// and SyncHooks::write. Pass {nullptr, 0, DType::bf16} to declare that those elements are bf16.
    Values values = {};
    /// The program's own gradient buffer for a parameter, with as many elements as the parameter, in host or
    /// GPU memory. tutti reads the gradient from this buffer and writes the result back. If empty, the
    /// program must use Synchronizer::gradient() instead.
    Values gradient = {};
    std::size_t count = 0;  ///< number of elements; needed only without `values`
    std::size_t rows = 0;   ///< as in Reducer::Parameter
    Role role = Role::parameter;
    bool compress = true;  ///< if false, the codec is not applied to this parameter
    /// With local:fragments=F, the model is exchanged in F separate parts, and this field selects the part of
    /// this parameter. The numbers must rise from 0 to F - 1 along the list of tensors. If all are 0, tutti
    /// cuts the model into fragments of equal size.
    std::size_t fragment = 0;
  };

  /// Describes the gradient to compute, or the optimizer step to take. The first three fields matter only to
  /// programs that call next().
  struct Request {
    /// If true, compute the gradient of a batch. Otherwise take one optimizer step.
    bool wants_gradient = false;
    /// In a request for a gradient, true means that the gradient must be written to gradient(). In a request
    /// for an optimizer step, true means that gradient() and totals() have been reduced over several ranks.
    /// If false, the step uses this rank's own last gradient, which may have stayed in the caller's tensors.
    bool shares_gradient = false;
    bool blocks = false;       ///< whether the following call to next() may wait for other ranks
    std::uint64_t batch = 0;   ///< for a gradient: index of the batch on this rank, from 0
    std::uint64_t step = 0;    ///< completed steps of the run, for the learning-rate schedule
    std::uint64_t update = 0;  ///< for an optimizer step: its number, from 1, for Adam's bias correction
    float rate_factor = 1;     ///< for an optimizer step: multiply the learning rate by this factor
    /// The number of ranks that share the gradient and totals() in a local step. It is above 1 if the ranks
    /// of a node or site train one replica together, which `auto` may choose.
    Rank replica_ranks = 1;
    /// Selects this rank's samples: from the global batch with the number `batch`, take each sample whose
    /// index modulo `ranks` equals `rank`. The order of the data then stays the same when `ranks` changes, as
    /// it can in an elastic run or after resume().
    Rank rank = 0;
    Rank ranks = 1;  ///< the number of parts into which the global batch is divided; see `rank`
  };

  /// Broadcasts rank 0's parameters and buffers; only tensors that differ are sent. Collective and blocking.
  /// Throws InvalidArgument for invalid tensors or options, and MismatchError if ranks disagree on them.
  Synchronizer(Communicator& communicator, std::vector<Tensor> tensors, const SyncOptions& options = {});

  // ---- The training loop

  /// Completes the previous step, which may change the tensors, and begins the next one. Returns nothing, on
  /// all ranks, once the run has completed `until` steps or a rank has called request_stop(). A later call
  /// continues the run. All ranks must pass the same `until`.
  ///
  /// Throws InvalidArgument if reduce() has not followed the previous begin(). Also throws it for the
  /// research methods that do not wait for all ranks, which need next().
  std::optional<Request> begin(std::uint64_t until = forever);

  /// Tells tutti that the backward pass has written the gradient of a parameter, so that the reduction can
  /// overlap with the rest of the pass. Do not change the gradient until reduce() has returned. The call is
  /// optional, except with ReducerOptions::shards. tutti sends the gradients in the reverse order of the
  /// tensors, whatever the order of the calls.
  void ready(std::size_t tensor);

  /// Call this function after the backward pass. When it returns, the gradient buffers contain the gradient
  /// that the optimizer must apply: the mean over all ranks under `bsp`, and the rank's own gradient in a
  /// local step. Returns nothing if a failure has interrupted this step of an elastic run; skip the optimizer
  /// step in that case.
  std::optional<Request> reduce();

  /// Writes the mean of the replicas to the tensors of all ranks, so that you can evaluate or export one
  /// model. If the codec has under 16 bits per value, the mean is computed from differences that are
  /// compressed with int4. Training is not affected. Collective; call it after the optimizer step, or before
  /// the backward pass.
  void use_averaged_model();
  /// Restores this rank's own replica after use_averaged_model(). Call it before the next step. The run is
  /// then bit-identical to one without the evaluation.
  void use_own_model();

  /// Saves all tensors, the state of the method and its codec, and `program_state` in `directory`. Use
  /// `program_state` for small values, such as the best loss so far. Collective; call it after the optimizer
  /// step, or before the backward pass.
  ///
  /// Rank 0 writes one file, checkpoint.tutti, atomically and durably, and keeps the previous file if there
  /// is room. The other ranks send rank 0 the data in which they differ from it, so nodes need not share the
  /// directory.
  ///
  /// In an elastic run, the program must have called resume(). Each worker then saves its own replica,
  /// without waiting for the others. A worker writes nothing if it has not joined the run yet, or if the
  /// directory already has an equally new checkpoint.
  ///
  /// Throws SystemError if the file cannot be written, and InvalidArgument if the directory has checkpoints
  /// of a run that this Synchronizer has neither begun nor resumed. In both cases, all ranks throw, the
  /// newest checkpoint stays intact, and training can continue.
  void checkpoint(const std::string& directory, const State& program_state = {});

  /// Continues from the newest complete checkpoint that any node has in `directory`, which may also be the
  /// path of one checkpoint file. Returns the saved program state, or nothing if there is no checkpoint.
  /// Collective; call it before the first step. Options that the program omits from the method or the codec
  /// keep their saved values, as in restore().
  ///
  /// If the run is not elastic, and has the same method and number of ranks as before, each rank gets its own
  /// tensors back. Training is then bit-identical to an uninterrupted run, unless depends_on_time() is true.
  /// In all other cases, all ranks get the same model, along with the optimizer state of the rank that wrote
  /// the file. That model is the mean of the replicas, unless an elastic run has saved it. Outside elastic
  /// runs, what the codec had not sent yet still reaches the model. Each rank gets its own program state. A
  /// new rank gets that of rank 0, and so do all elastic workers that read the same checkpoint.
  ///
  /// Throws InvalidArgument on all ranks, and changes no file, if the directory has checkpoints but none can
  /// be used. That happens if they are damaged, belong to another model, or are on a node that is not part of
  /// the job. In an elastic run, another worker may have that model, so the first step reports a missing
  /// node. If a rank is lost during the call, the tensors may be partly overwritten.
  std::optional<State> resume(const std::string& directory);

  /// Ends the run, and leaves the mean of the replicas in every rank's tensors. A last allreduce averages the
  /// local updates that have not been sent yet. If the codec has under 16 bits per value, this allreduce uses
  /// int8 instead. Collective. Throws InvalidArgument if this rank still has optimizer steps to take; see
  /// next_without_data().
  void finish();

  // ---- Further calls for the training loop

  /// The number of completed steps of the run. It is equal on all ranks after begin() or next() has returned
  /// nothing.
  std::uint64_t step() const;

  /// Extra values, such as the loss, that are summed over the ranks along with the gradient, without
  /// compression. SyncOptions::totals sets their number. Write them before the first ready() of a step, and
  /// read them after reduce(). A local step leaves them unchanged.
  std::span<float> totals();
  /// The fp32 gradient buffer of a parameter without Tensor::gradient. Overwrite it in each step. The view is
  /// valid until the next call of begin(), reduce() or next(). Throws InvalidArgument outside of a step, or
  /// if the tensor is not a parameter.
  std::span<float> gradient(std::size_t tensor);
  /// The gradient() buffers of all parameters, concatenated.
  std::span<float> gradients();

  /// Sets this rank's batch size and the global batch size, in samples, for this and later gradients. `bsp`,
  /// `local`, `auto` and `registry` then weight each replica by its share of the samples. The methods that do
  /// not wait for all ranks do so only with Op::sum. By default, all ranks have equal batches, so the weight
  /// of a site is proportional to its number of ranks.
  ///
  /// `global` must be the same on all ranks. In an elastic run it may be 0, which stands for the sum over the
  /// current workers; in that case, make the first call before the first step. Throws InvalidArgument for
  /// invalid sizes.
  void set_batch_size(std::uint64_t own, std::uint64_t global);

  /// Asks all ranks to stop at their next exchange, for example after a signal. Any rank may call it alone.
  void request_stop();
  /// Whether request_stop() on some rank is the reason why begin() or next() has returned nothing.
  bool is_stopped() const;

  /// This rank's measurements so far. Not collective.
  SyncStatistics statistics() const;

  // ---- Elastic runs. What these comments say about next() also applies to begin() and reduce().

  /// Creates a Synchronizer for an elastic run, in which workers can fail and join; see
  /// docs/guides/fault-tolerance.md. The API calls a worker a member. The method must be `bsp`, `local` or
  /// `auto`, and tensors on a GPU need ReducerOptions::stream. `members` must not have been used before, and
  /// must outlive this object. Throws InvalidArgument.
  ///
  /// The constructor does not block. The first next() joins the run, and receives the parameters, buffers,
  /// optimizer state, method state and step from another worker. An elastic run differs from an ordinary job
  /// in these ways:
  ///
  /// - When a worker fails or joins, next() and finish() continue with the new set of workers. tutti may then
  ///   drop a gradient and request another one, and the step may jump ahead. Therefore select each batch by
  ///   the `batch`, `rank` and `ranks` of the request, and end the loop based on the step.
  /// - An exchange that has failed is repeated. A replica is weighted only by the steps for which its worker
  ///   was present.
  /// - With local SGD and more than 2^17 parameters, a joining worker downloads the global model and the
  ///   outer momentum while the others train. That worker starts from the global model, and keeps its own
  ///   optimizer state and Request::update.
  /// - Only next() and finish() communicate. Workers do not wait for each other at `until`, and may pass
  ///   different values for it. use_averaged_model() leaves this worker's replica in the tensors.
  /// - The result of save() omits the codec state and exchanges in flight, so any worker can load it. Pass it
  ///   to restore() before the first next(). The run resumes from the newest state that any worker has. Each
  ///   state contains the ID of its run, and next() throws InvalidArgument if a different run is training.
  /// - finish() waits for the other workers, and ends the run for all of them. Workers that start later can
  ///   resume the run if it has ended before SyncOptions::steps or, if `steps` is 0, after request_stop(). To
  ///   remove only this worker, for example after a preemption notice, call leave().
  /// - next() and finish() throw the errors of Membership::next(), after which save() still works. They throw
  ///   PeerLostError if the run has ended without this worker.
  /// - The callback MembershipOptions::on_wait may call save(), request_stop() and leave(). leave() ends the
  ///   wait. request_stop() ends the wait once there are fewer than `min_ranks` workers. In both cases, this
  ///   worker has left the run, and next() reports a stop from then on.
  Synchronizer(Membership& members, std::vector<Tensor> tensors, const SyncOptions& options = {});
  /// Makes all ranks of the communicator `site` one worker of an elastic run, so that they join and leave
  /// together. Sites may differ in size. Each rank has the whole model and its own Membership, whose rank()
  /// and size() count sites. Collective. Throws InvalidArgument if ReducerOptions::shards is set.
  ///
  /// All ranks of the site get the same requests. Each rank writes the gradient of its own batch to
  /// gradient(), and the site reduces these gradients in every step. Therefore next(), next_without_data()
  /// and finish() are collective over `site`, and so are checkpoint() and resume().
  ///
  /// Rank 0 of the site does all communication with other sites. On the other ranks, save() returns only the
  /// step, and restore() has no effect. If a rank fails, the whole site leaves the run, and its other ranks
  /// get PeerLostError. Restart the site's job to let it join again.
  Synchronizer(Membership& members, Communicator& site, std::vector<Tensor> tensors,
               const SyncOptions& options = {});

  /// Leaves an elastic run without waiting for the other workers. They continue training, without the local
  /// steps that this worker has taken since the last exchange. If all workers leave, new workers can resume
  /// the run from a saved state. The tensors keep this worker's replica. Afterwards, only save(), step() and
  /// statistics() may be used.
  ///
  /// Call this function at a point where save() is allowed. It writes to the store, so save first if time is
  /// short. Collective over a site. Inside MembershipOptions::on_wait, the call only ends the wait: the
  /// program then sees a stop, and can still call checkpoint() and finish(). Throws InvalidArgument if the
  /// run is not elastic.
  void leave();

  // ---- For research methods, for uneven data, and for the authors of frameworks

  /// Completes the previous request and returns the next one, which asks the program to compute a gradient or
  /// to take an optimizer step. The call may communicate, wait, and change the tensors. begin() and reduce()
  /// both call next(). Use next() directly for the methods in which the two kinds of request do not
  /// alternate.
  ///
  ///     while (const auto request = sync.next(1000)) {
  ///       if (request->wants_gradient)
  ///         backward(batch(request->batch), w, sync.gradient(0));
  ///       else
  ///         optimizer.step(w, sync.gradient(0), request->rate_factor * rate(request->step));
  ///     }
  ///
  /// Returns nothing under the same conditions as begin().
  ///
  /// If SyncTraits::is_lockstep is false, the ranks run at their own speed until next() returns nothing.
  /// Before that point, the program must not call its own collectives, and changing `until` throws
  /// InvalidArgument.
  ///
  /// In such methods, fast ranks take more batches, so Request::step can repeat or jump. It also jumps on a
  /// straggler that skips steps. Therefore evaluate and save at the steps that you pass as `until`, and not
  /// when `step % n == 0`.
  std::optional<Request> next(std::uint64_t until = forever);

  /// Call this function instead of begin() or next() on a rank that has run out of data. It cancels a pending
  /// gradient request. The rank keeps receiving the results of the other ranks, so it may be asked for
  /// optimizer steps. Returns nothing when next() does so on the other ranks, or when no rank has data left.
  /// A loop that counts its own steps ends like this:
  ///
  ///     while (const auto request = sync.next_without_data()) optimizer.step(w, sync.gradient(0), …);
  std::optional<Request> next_without_data(std::uint64_t until = forever);

  /// Averages gradient() and sums totals() over the ranks that train this replica, which are those of a node
  /// or site. The gradient request stays open. Frameworks use this function if they need the mean at the end
  /// of each backward pass, before they know whether an optimizer step or another pass follows.
  ///
  /// The function may be called several times in a step, and ranks may call it different numbers of times.
  /// After such a call, next() averages the gradient again only if ready() has been called in between.
  ///
  /// Collective over the replica. Throws InvalidArgument unless a gradient is requested with
  /// Request::replica_ranks above 1, and ReducerOptions::op is Op::average.
  void average_in_replica();

  /// Tells tutti the learning rate of this and later optimizer steps. Only registry:proximal=… needs it.
  void set_learning_rate(float rate);

  /// Lets the method `auto` skip steps on stragglers from now on, as its option pace=on does from the start.
  /// This function is for libraries that learn only during the run that the training loop can handle skipped
  /// steps. It has no effect with pace=off or with other methods. All ranks must call it at the same point:
  /// before the first next(), or after the same next() has returned nothing.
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

  /// Returns what this rank needs to resume the run, apart from its own model and optimizer. This function is
  /// for programs that have their own checkpoint format. Call it after next() has returned nothing. If no
  /// rank skips steps, you may also call it before computing a gradient. It waits for an exchange that is in
  /// flight, but changes no result. It is collective only with `gathers_codec`.
  ///
  /// | common entries | |
  /// |---|---|
  /// | `format/…` | the kind "synchronizer state", the version of its format, and the release |
  /// | `setting` | METHOD or METHOD+CODEC, with their defaults written out |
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
  /// Resumes from a result of save(). With the same options, training is bit-identical to an uninterrupted
  /// run, unless depends_on_time() is true. Load this rank's own model and optimizer before this call, but
  /// after the constructor, which overwrites them. Collective. Call it before the first next(), or after
  /// next() has returned nothing.
  ///
  /// If the program names the saved method or codec, each option that it omits keeps its saved value, so
  /// traits() may change. See "Options of a resumed run" in docs/reference/cpp-api.md.
  ///
  /// Throws InvalidArgument on every rank if a state is incomplete, is from a newer release, or belongs to a
  /// different rank, method or model, or if the states were saved at different steps.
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
