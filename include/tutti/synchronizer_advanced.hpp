#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

/// The types of synchronizer.hpp that an ordinary trainer does not need: hooks and traits for the authors of
/// frameworks, options for experiments and for the methods of papers, and statistics.
namespace tutti {

/// Lets a framework keep tensors and state in a form of its own. The callbacks may differ between ranks.
struct SyncHooks {
  /// If true, the constructor leaves the tensors alone, so that the program can load weights later. Begin the
  /// run with restore(), which then broadcasts rank 0's model unless the state has per-rank entries.
  bool defers_broadcast = false;
  /// Whether the listed tensors hold all state that affects the optimizer's steps, which may be none. `auto`
  /// returns from local steps to `bsp` only if they do, unless its option back-to-bsp= says otherwise. By
  /// default, tutti assumes that they do if any tensor has an optimizer's role.
  std::optional<bool> lists_optimizer_state = {};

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

  /// For a model that is sharded over the ranks of a replica, with a Synchronizer for each shard: replaces
  /// each value by its maximum over those ranks. `auto` and `pace=auto` need this function to choose the same
  /// plan and pace for all shards. Called on the same terms as `read`, by all of those ranks together, which
  /// must also run out of data and call request_stop() together. Not for use with a Membership.
  std::function<void(std::span<double> values)> max_over_shards = {};
};

/// Options for experiments, and for the methods of docs/research/papers.md. `replay` must be the same on
/// every rank.
struct ResearchOptions {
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
  /// |replica - mean| / |mean| before the last merge of parameters; see ResearchOptions::measures_distance.
  std::optional<double> distance = {};
  double pace = 1;          ///< the fraction of the run's steps that this rank now takes
  std::uint64_t drops = 0;  ///< how often this rank's replica diverged and was reset to the global model
  std::string plan = {};    ///< what the method "auto" now runs, as METHOD+CODEC; empty before the first step
  /// The factor by which a short run scales Adam's learning rate, or would scale it if SyncOptions::steps
  /// were set. It is a mean over the first 500 steps, and 1 for other runs; see "Short runs" in
  /// docs/reference/methods.md.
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
  /// Whether it is `local` or `diloco` without a warm-up, so that a codec compresses only deltas.
  bool is_local_sgd = false;
  bool averages_second_moments = false;  ///< whether it has the option second-moment=
  /// Whether it weights replicas by Synchronizer::set_batch_size() at each exchange, as bsp, local and auto
  /// do.
  bool weights_replicas = false;
  bool may_enable_pace = false;    ///< whether Synchronizer::enable_pace() would have an effect
  bool may_return_to_bsp = false;  ///< see tutti::may_return_to_bsp()
};

}  // namespace tutti
