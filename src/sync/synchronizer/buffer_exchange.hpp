#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// Key prefix for the state of a BufferExchange, within that of a method.
inline constexpr std::string_view buffers_prefix = "buffers/";

/// Hashes of this rank's tensors with Role::buffer.
class BufferHashes {
 public:
  /// Both arguments must outlive this object.
  BufferHashes(const Tensors& buffers, const SyncOptions& options) : buffers_(buffers), options_(options) {}

  /// Hashes the buffers, and returns whether any has changed since the last call. After the first call, it
  /// skips those for which SyncHooks::is_constant returns true.
  bool update();

  const Tensors& buffers() const { return buffers_; }

  std::span<const std::uint64_t> values() const { return hashes_; }

  bool has_nan() const { return has_nan_; }

 private:
  const Tensors& buffers_;
  const SyncOptions& options_;
  std::vector<std::uint64_t> hashes_;
  bool has_nan_ = false;
};

/// What qualifies a rank as the *source*, whose buffers all others take. The fields are compared in this
/// order, and among equals the lowest rank wins. A rank with a NaN in its buffers counts as not healthy.
struct Candidate {
  bool is_healthy = true;
  std::uint64_t last_gradient_step = 0;
  double pace = 1;
};

Candidate candidate_of(const Run& run, bool is_healthy);

/// Returns the ranks whose statistics count: the healthy ones that have trained lately. The statistics of the
/// others belong to older parameters. Collective.
AveragedModel recent_trainers(Communicator& world, const Candidate& own);

/// Which buffers are to be sent, and by whom.
struct BufferPlan {
  Rank source = 0;
  std::vector<std::uint64_t> buffers = {};  ///< ascending indices into Tensors::entries()

  std::vector<base::Range> ranges_in(const Tensors& tensors) const;
};

/// Finds the buffers that differ between ranks, and their source. `hashes` must be up to date. Collective and
/// blocking.
BufferPlan compare_buffers(Communicator& world, const BufferHashes& hashes, const Candidate& own);
/// Also broadcasts those buffers.
BufferPlan equalize_buffers(Communicator& world, const BufferHashes& hashes, const Candidate& own);

/// Gives all ranks of a lockstep method the buffers of one rank, as PyTorch's DDP does before each forward
/// pass. A mean would not do: entry 7 of a codebook is another code on each rank.
///
/// A *round* runs beside an exchange of the method, and is merged with that exchange:
/// 1. As long as no rank has changed a buffer, the rounds are *idle*, and send no message. A flag in the
///    announcement of the exchange reports the first change.
/// 2. From then on, start() compares the hashes and Candidates of all ranks. Waiting for the result would
///    cost a round trip, so start() also broadcasts what the previous comparison has asked for.
/// 3. merge() writes the received buffers, unless they were equal on all ranks: a delayed round must not set
///    a step counter back. If another source or further buffers are needed, a delayed round leaves that to
///    the next one, and any other round calls equalize().
///
/// The first step always ends with equalize(), since models initialize buffers from their first batch.
///
/// Invariant: all ranks have the same plan, and agree on whether rounds are idle.
class BufferExchange : private base::NonCopyable {
 public:
  explicit BufferExchange(Run& run);

  /// Whether there are buffers, and other ranks. Otherwise no function does anything.
  bool is_enabled() const { return run_.copied_buffers.size() > 0 && run_.world.size() > 1; }

  bool is_first_step(std::uint64_t step) const { return is_enabled() && step == first_step_; }

  /// Returns this rank's flag for an announcement.
  bool reports_change();

  /// Starts a round that is to be merged `delay` steps after Run::step. Collective.
  void start(std::uint64_t delay, bool is_healthy);

  bool is_in_transit() const { return round_ && !round_->is_received; }

  bool is_due(std::uint64_t step) const { return round_ && round_->due <= step; }

  /// Waits for the round in transit. `any_change` is the flag of its announcement. Not collective.
  void receive(bool any_change);
  /// Ends a received round. Its values are discarded if the exchange has found any diverged replica.
  /// Collective, unless the round is delayed.
  void merge(bool is_healthy, bool are_all_healthy);

  /// Gives all ranks the current buffers of the source. Collective and blocking.
  void equalize(bool is_healthy);
  /// The same without reading the buffers again, directly after the constructor has.
  void equalize_unchanged(bool is_healthy);

  /// Call receive() first if a delayed round is in transit.
  void save(State& own);
  void restore(const State& state);

 private:
  struct Round {
    std::uint64_t due = 0;
    bool is_delayed = false;
    bool is_received = false;
    std::vector<std::uint64_t> comparison = {};  ///< empty in an idle round
    std::vector<float> values = {};              ///< of the buffers in `plan_`
    std::vector<Work> works = {};
  };

  void write(const Round& round, const BufferPlan& needed) const;
  void warn_if_large(std::size_t values) const;

  Run& run_;
  BufferHashes hashes_;
  std::uint64_t first_step_;
  std::uint64_t last_start_ = 0;  ///< the step at which the last round started
  bool has_changed_ = false;      ///< on this rank
  bool is_idle_ = true;
  BufferPlan plan_;
  std::optional<Round> round_;
};

/// Warns if buffers change under a method that has no exchange among all ranks, and so no BufferExchange.
class BufferDriftCheck {
 public:
  explicit BufferDriftCheck(const Run& run);

  void after_gradient();

 private:
  const Run& run_;
  BufferHashes hashes_;
  std::uint64_t gradients_ = 0;
};

}  // namespace tutti::synchronizer
