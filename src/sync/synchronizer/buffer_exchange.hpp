#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

#include "synchronizer/stepper.hpp"

namespace tutti::synchronizer {

/// The key prefix of a BufferExchange's entries in the saved state of a method.
inline constexpr std::string_view buffers_prefix = "buffers/";

/// Hashes of this rank's tensors with Role::buffer.
class BufferHashes {
 public:
  /// Both arguments must outlive this object.
  BufferHashes(const Tensors& buffers, const SyncOptions& options) : buffers_(buffers), options_(options) {}

  /// Hashes the buffers, and returns whether any of them has changed since the previous call. Buffers for
  /// which SyncHooks::is_constant returns true are hashed only in the first call.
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

/// How well a rank is suited to be the *source*, the rank whose buffers all others copy. Candidates are
/// compared field by field, and a tie goes to the lowest rank. A rank with a NaN in its buffers is not
/// healthy.
struct Candidate {
  bool is_healthy = true;
  std::uint64_t last_gradient_step = 0;
  double pace = 1;
};

Candidate candidate_of(const Run& run, bool is_healthy);

/// Finds the ranks whose statistics (Role::statistic) go into the averaged model: the healthy ranks that have
/// computed a gradient recently. The statistics of the other ranks describe outdated parameters. Collective.
AveragedModel recently_trained_ranks(Communicator& world, const Candidate& own);

/// Which buffers must be broadcast, and from which rank.
struct BufferPlan {
  Rank source = 0;
  std::vector<std::uint64_t> buffers = {};  ///< ascending indices into Tensors::entries()

  std::vector<base::Range> ranges_in(const Tensors& tensors) const;
};

/// Finds the buffers that differ between ranks, and chooses the source. `hashes` must be up to date.
/// Collective and blocking.
BufferPlan compare_buffers(Communicator& world, const BufferHashes& hashes, const Candidate& own);
/// Calls compare_buffers(), and then broadcasts the buffers that differ.
BufferPlan equalize_buffers(Communicator& world, const BufferHashes& hashes, const Candidate& own);

/// Copies the model buffers of one rank to all ranks of a lockstep method, as PyTorch's DDP does before each
/// forward pass. Averaging would corrupt a VQ-VAE codebook, for example, whose entries differ in meaning
/// between ranks.
///
/// Each exchange of the method is accompanied by a *round* of this class, and both are merged in the same
/// step:
/// 1. Until some rank changes a buffer, rounds are *idle* and send no messages. The first change is reported
///    by a flag in the announcement of an exchange.
/// 2. From then on, start() launches a comparison of the hashes and Candidates of all ranks. Waiting for its
///    result would cost a round trip, so start() also broadcasts the buffers that differed in the previous
///    comparison, from the source of that comparison.
/// 3. merge() writes the received buffers. It skips those that were already equal on all ranks, because a
///    delayed round would otherwise set back a buffer such as a step counter. The comparison may show that
///    the source was wrong, or that more buffers differ. A delayed round leaves the correction to the next
///    round, and a round without a delay calls equalize().
///
/// The first step always ends with equalize(), since some models initialize buffers from their first batch.
///
/// Invariant: all ranks have the same BufferPlan, and agree on whether rounds are idle.
class BufferExchange : private base::NonCopyable {
 public:
  explicit BufferExchange(Run& run);

  /// Whether the model has buffers and the job has several ranks. If not, the other functions do nothing.
  bool is_enabled() const { return run_.copied_buffers.size() > 0 && run_.world.size() > 1; }

  bool is_first_step(std::uint64_t step) const { return is_enabled() && step == first_step_; }

  /// Returns whether this rank has changed a buffer. The caller sends this flag in its next announcement.
  bool reports_change();

  /// Starts a round that is to be merged `delay` steps after Run::step. Collective.
  void start(std::uint64_t delay, bool is_healthy);

  bool is_in_transit() const { return round_ && !round_->is_received; }

  bool is_due(std::uint64_t step) const { return round_ && round_->due <= step; }

  /// Waits for the round in transit. `any_change` says whether any rank has reported a change in the
  /// announcement of the exchange. Not collective.
  void receive(bool any_change);
  /// Writes the buffers of a received round, unless the exchange has found a diverged replica. Collective,
  /// unless the round is delayed.
  void merge(bool is_healthy, bool are_all_healthy);

  /// Copies the current buffers of the source to all ranks. Collective and blocking.
  void equalize(bool is_healthy);
  /// Like equalize(), but reuses the hashes from the constructor. The buffers must not have changed since.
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
    std::vector<float> values = {};              ///< the contents of the buffers in `plan_`
    std::vector<Work> works = {};
  };

  void write(const Round& round, const BufferPlan& needed) const;
  void warn_if_large(std::size_t values) const;

  Run& run_;
  BufferHashes hashes_;
  std::uint64_t first_step_;
  std::uint64_t last_start_ = 0;  ///< the step at which the last round started
  bool has_changed_ = false;      ///< whether this rank has changed a buffer
  bool is_idle_ = true;
  BufferPlan plan_;
  std::optional<Round> round_;
};

/// Warns if the model's buffers change under a method that cannot keep them equal. Such a method, gossip for
/// example, has no exchange among all ranks, and therefore no BufferExchange.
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
