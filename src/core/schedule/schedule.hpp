#pragma once

#include <array>
#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "base/non_copyable.hpp"
#include "tutti/types.hpp"

namespace tutti::schedule {

/// A collective operation. It defines which blocks each rank holds before and after the call.
using Collective = detail::Collective;

/// The properties that distinguish a collective.
struct CollectiveProperties {
  std::string_view name;        ///< in the API, in messages and on the command line
  bool reduces = false;         ///< adds the contributions of the ranks; otherwise it only copies data
  bool rooted = false;          ///< has a root
  bool input_by_rank = false;   ///< the input has a block for each rank
  bool output_by_rank = false;  ///< the output has a block for each rank
  /// Whether it has a choice of algorithms and backends. The others use shared memory within a node, and
  /// otherwise the fixed pattern of messages in collectives/communicator/blocks.cpp.
  bool has_schedule = true;
};

/// The properties of all collectives, in the order of Collective.
inline constexpr std::array collective_table{
    CollectiveProperties{.name = "allreduce", .reduces = true},
    CollectiveProperties{.name = "reduce_scatter", .reduces = true, .input_by_rank = true},
    CollectiveProperties{.name = "allgather", .output_by_rank = true},
    CollectiveProperties{.name = "broadcast", .rooted = true},
    CollectiveProperties{.name = "reduce", .reduces = true, .rooted = true},
    CollectiveProperties{.name = "alltoall", .input_by_rank = true, .output_by_rank = true},
    CollectiveProperties{.name = "allgatherv", .output_by_rank = true},
    CollectiveProperties{
        .name = "alltoallv", .input_by_rank = true, .output_by_rank = true, .has_schedule = false},
    CollectiveProperties{.name = "gather", .rooted = true, .output_by_rank = true, .has_schedule = false},
    CollectiveProperties{.name = "scatter", .rooted = true, .input_by_rank = true, .has_schedule = false},
    CollectiveProperties{.name = "reduce_scatterv", .reduces = true, .input_by_rank = true},
};

/// The collectives that a backend can receive, and that can therefore be tuned, measured and explained. An
/// allgatherv reaches it as an allgather with unequal blocks, and a reduce_scatterv as such a reduce_scatter.
inline constexpr std::array backend_collectives{Collective::allreduce, Collective::reduce_scatter,
                                                Collective::allgather, Collective::broadcast,
                                                Collective::reduce,    Collective::alltoall};

constexpr const CollectiveProperties& properties_of(Collective collective) {
  return collective_table[static_cast<std::size_t>(collective)];
}

constexpr std::string_view name_of(Collective collective) noexcept {
  return properties_of(collective).name;
}

/// Whether the collective reduces contributions. The others only copy data.
constexpr bool is_reduction(Collective collective) {
  return properties_of(collective).reduces;
}

/// Whether the input or output has a block for each rank, so that calls count the elements of one block.
constexpr bool is_by_rank(Collective collective) {
  return properties_of(collective).input_by_rank || properties_of(collective).output_by_rank;
}

/// Returns the one of backend_collectives with this name. Throws InvalidArgument that lists their names.
Collective parse_collective(std::string_view name);
/// The names of backend_collectives, separated by commas.
std::string collective_names();
/// Throws Error. For the default case of a backend's switch over backend_collectives.
[[noreturn]] void fail_without_backend(Collective collective);

/// A half-open range [first, last) of blocks. A schedule divides the buffer of a call into numbered blocks.
struct Block {
  std::uint32_t first = 0;
  std::uint32_t last = 0;
  friend bool operator==(Block, Block) = default;

  std::uint32_t size() const { return last - first; }
};

/// The operation of a step.
enum class StepKind : std::uint8_t {
  send,          ///< sends the values that the blocks had before the round
  recv,          ///< overwrites the blocks with received final values
  recv_reduce,   ///< adds the received values: block = block op received
  recv_apart,    ///< keeps the received contribution apart; nothing was added to it yet
  reduce_apart,  ///< at the end of the round: adds all of these and its own in canonical order
};
std::string_view name_of(StepKind kind) noexcept;

/// One step of one rank. The steps of a channel are executed in order; channels do not wait for each other.
struct Step {
  StepKind kind = StepKind::send;
  std::uint8_t channel = 0;  ///< number of the channel
  bool joined = false;       ///< whether the blocks are in the same message as those of the step before
  Rank peer = -1;            ///< -1 for reduce_apart
  Block blocks;
  friend bool operator==(const Step&, const Step&) = default;
};

static_assert(sizeof(Step) == 16);

/// The arguments of an algorithm. Its steps depend on nothing else.
struct Shape {
  Rank ranks = 1;
  Rank rank = 0;            ///< the rank whose steps are generated
  std::uint32_t radix = 2;  ///< k of a k-nomial tree; other algorithms ignore it
  Rank root = 0;            ///< root of broadcast and reduce; 0 for other collectives
};

/// Collects the steps of one round. Use one object for all rounds: it keeps its memory.
class StepList {
 public:
  void send(Rank peer, Block blocks) { add(StepKind::send, peer, blocks); }

  void recv(Rank peer, Block blocks) { add(StepKind::recv, peer, blocks); }

  void recv_reduce(Rank peer, Block blocks) { add(StepKind::recv_reduce, peer, blocks); }

  void recv_apart(Rank peer, Block blocks) { add(StepKind::recv_apart, peer, blocks); }

  void reduce_apart(Block blocks) { add(StepKind::reduce_apart, -1, blocks); }

  /// Adds a block to the message of the last step, which must be a send or recv.
  void join(std::uint32_t block) { add(steps_.back().kind, steps_.back().peer, {block, block + 1}, true); }

  /// Appends a step. Empty block ranges are ignored, so that algorithms need not test for them.
  void add(StepKind kind, Rank peer, Block blocks, bool joined = false) {
    if (blocks.first < blocks.last) steps_.push_back({kind, channel_, joined, peer, blocks});
  }

  /// Removes all steps. Further steps belong to this channel.
  void begin(std::uint32_t channel) {
    steps_.clear();
    channel_ = static_cast<std::uint8_t>(channel);
  }

  std::span<const Step> steps() const { return steps_; }

 private:
  std::vector<Step> steps_;
  std::uint8_t channel_ = 0;
};

/// Algorithm::radices of algorithms that ignore the radix.
inline constexpr std::array<std::uint32_t, 1> only_radix_two{2};

/// One collective algorithm: a row of the table in table.cpp. Its functions have no state, so the steps of
/// any rank and round can be generated in any order.
///
/// Steps must obey these rules, which check() tests:
/// - All sends of a round read the values from before the round.
/// - A round writes each block at most once. Contributions that are kept apart do not count.
/// - Each block is used by one channel only.
/// - For reduce_scatter and allgather, block r belongs to rank r, and blocks() returns the rank count.
/// - For alltoall, blocks() returns the rank count. Block d of rank r is first its input for rank r + d. At
///   the end, it is what rank r - d sent. Rank numbers are modulo the rank count.
/// - For the other collectives, blocks have equal sizes, but the last ones may be shorter or empty.
struct Algorithm {
  Collective collective;
  std::string_view name;
  std::string_view source;                                ///< paper and section
  std::uint32_t (*rounds)(Shape, std::uint32_t channel);  ///< rounds of this rank; ranks may differ
  void (*emit)(Shape, std::uint32_t channel, std::uint32_t round,
               StepList&);                                      ///< appends the steps of a round
  std::uint32_t (*blocks)(Shape) = [](Shape) { return 1U; };    ///< number of blocks of the buffer
  std::uint32_t (*channels)(Shape) = [](Shape) { return 1U; };  ///< number of channels
  /// Valid values of Shape::radix. By default, the algorithm ignores it.
  std::span<const std::uint32_t> radices = only_radix_two;
  /// For the cost model: the longest chain of messages of which each waits for the one before. It is needed
  /// only if this chain is longer than the rounds of a rank, as in a tree.
  std::uint32_t (*depth)(Shape) = [](Shape) { return 0U; };
  /// A second name that users may write, or empty. Output and error messages always use `name`.
  std::string_view alias = "";

  /// Whether `text` is the name or the alias of this algorithm.
  bool is_named(std::string_view text) const { return text == name || (!alias.empty() && text == alias); }
};

/// Whether this rank has an input for a block of the schedule.
bool has_input(Collective collective, Rank rank, Rank root, std::uint32_t block);
/// Whether the output of this rank contains a block of the schedule.
bool has_output(Collective collective, Rank rank, Rank root, std::uint32_t block);

/// All algorithms. A new one is registered only here, in table.cpp.
std::span<const Algorithm> algorithms();
/// The algorithm with this name or alias, or null if the collective has none.
const Algorithm* find(Collective collective, std::string_view name);
/// The algorithm with this name. Throws InvalidArgument with the list of known names if there is none.
const Algorithm& require_algorithm(Collective collective, std::string_view name);

/// The steps of all ranks for one rank count and root. GeneratedSchedule computes them; tests store and
/// modify them.
class Schedule : private base::NonCopyable {
 public:
  virtual ~Schedule() = default;

  virtual Collective collective() const = 0;
  virtual Rank ranks() const = 0;
  virtual Rank root() const = 0;
  virtual std::uint32_t blocks() const = 0;
  virtual std::uint32_t channels() const = 0;
  virtual std::uint32_t rounds(Rank rank, std::uint32_t channel) const = 0;
  /// Replaces the contents of `step_list` by the steps of this rank in this round.
  virtual void emit(Rank rank, std::uint32_t channel, std::uint32_t round, StepList& step_list) const = 0;
};

/// The schedule that an algorithm generates. It stores no steps, so its size does not depend on the rank
/// count.
class GeneratedSchedule final : public Schedule {
 public:
  /// Throws InvalidArgument if the algorithm does not accept the shape. `algorithm` must outlive the object.
  GeneratedSchedule(const Algorithm& algorithm, Rank ranks, Rank root = 0, std::uint32_t radix = 2);

  Collective collective() const override { return algorithm_.collective; }

  Rank ranks() const override { return shape_.ranks; }

  Rank root() const override { return shape_.root; }

  std::uint32_t blocks() const override { return blocks_; }

  std::uint32_t channels() const override { return channels_; }

  /// See Algorithm::depth.
  std::uint32_t depth() const { return algorithm_.depth(shape_); }

  std::uint32_t rounds(Rank rank, std::uint32_t channel) const override;
  void emit(Rank rank, std::uint32_t channel, std::uint32_t round, StepList& step_list) const override;

 private:
  const Algorithm& algorithm_;
  Shape shape_;
  std::uint32_t blocks_;
  std::uint32_t channels_;
};

/// The properties that check() proved.
struct CheckResult {
  /// The schedule ends even if every send waits for its receive, and every rank then has the right result.
  bool correct = false;
  /// All ranks added each block in the same order, so their results have equal bits.
  bool equal_bits = false;
  /// The order is the canonical one.
  bool canonical = false;
  std::uint64_t steps = 0;  ///< executed steps of all ranks
  std::string first_error;  ///< the error with its rank, channel, round and blocks; empty if correct
};

/// Executes the schedule for all ranks with symbols instead of numbers. For a reduction, time and memory are
/// proportional to the steps of all ranks; otherwise they can be proportional to the blocks of all ranks.
CheckResult check(const Schedule& schedule);
CheckResult check(const Algorithm& algorithm, Rank ranks, Rank root = 0, std::uint32_t radix = 2);

}  // namespace tutti::schedule
