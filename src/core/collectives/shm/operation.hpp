#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "collectives/call.hpp"
#include "collectives/shm/group.hpp"
#include "collectives/shm/staged_collective.hpp"
#include "collectives/thresholds.hpp"

namespace tutti::collectives::shm {

/// A collective among ranks that share memory. It adds in canonical order, and uses no lock and no transport:
/// a rank writes data, then raises one of its counters in control.hpp with a release store, and its peers
/// poll that counter with acquire loads. A group runs one operation at a time, in call order.
///
/// **Arrival.** Each rank announces the operation in an ArrivalSlot, with a hash of its signature, and waits
/// for all other announcements, of which an ArrivalTree tells it on a large node. The data then takes one of
/// three paths. The choice depends only on the call and on the announcements, so all ranks make the same one.
///
/// **In the slots.** A short contribution travels with the announcement, and each rank computes its own
/// result. short_call.hpp does the same without an Operation.
///
/// **Direct access**, if all buffers are in symmetric memory. The announcements carry their addresses, and
/// ranks read and write each other's buffers. Each then raises `done` and waits for everyone else's, because
/// a caller may reuse its buffers as soon as the call returns.
///
/// **Staging**, otherwise. The data is cut into chunks, which flow through a ring of Group::buffers_per_rank
/// staging buffers per rank. The counters number chunks across operations, while StagedCollective counts from
/// 0 in each. A rank with a private input knows that this path will be taken, and stages its first chunk even
/// before it announces. In a long allreduce, each rank owns one slice of chunk c:
///
/// | step   | waits until on all ranks        | does                                      | raises     |
/// |--------|---------------------------------|-------------------------------------------|------------|
/// | stage  | consumed > c - buffers_per_rank | copies the others' slices to its buffer   | `staged`   |
/// | reduce | staged > c                      | sums its own slice over all ranks         | `reduced`  |
/// | gather | reduced > c                     | copies the other slices' sums to output   | `consumed` |
///
/// The sum goes to the owner's output, and over the same slice in the *next* rank's staging buffer. That is
/// safe, because only the owner reads the contribution that was there.
///
/// With SummingGroups, a further step precedes reduce. It waits for `staged` within the group, adds a slice
/// over the group, and raises `summed`. Reduce then waits for `summed` of one rank in each group.
///
/// Collectives that only copy skip reduce. Those in which a rank sums everything it needs by itself skip
/// gather, and their reduce raises `consumed`. A rank waits only for the `staged` of those whose buffers it
/// reads. This class decides *when* a step may run; StagedCollective knows *what* it copies. No final barrier
/// is needed, since peers never see the caller's buffers.
///
/// Invariants:
/// - No output is written before all signatures have matched.
/// - A staging buffer is not refilled before every rank has consumed its previous chunk.
/// - A rank that announces an operation has consumed all chunks of earlier ones, whatever its counter says.
/// - Nothing blocks. A waiting rank learns of dead, failed or mismatched peers in check_peers().
class SharedMemoryOperation final : public Operation {
 public:
  /// All references must remain valid until the operation is destroyed. `sequence` is the number of the call
  /// in its communicator, for error messages.
  SharedMemoryOperation(Group& group, const SizeThresholds& thresholds, const Call& call,
                        std::uint32_t sequence, const transport::Signature& signature);
  ~SharedMemoryOperation() override;

  /// Copies the counts of the call, so that the caller may destroy them.
  void keep_counts();

  /// Continues where try_short_call() has stopped. Must be called before advance().
  void skip_announcement() {
    first_chunk_ = group_.chunks;
    phase_ = Phase::arriving;
  }

  Status advance() override;
  std::string describe() const override;
  bool speaks_for_waiting_ranks() const override;
  void check_peers(Seconds idle) override;
  void cancel(const std::string& reason) noexcept override;
  void sleep(Seconds timeout) override;

 private:
  /// `queued` waits for earlier operations, and `arriving` for all ranks to start this one. `direct` waits
  /// for inputs_ready(), and `leaving` until no rank accesses the buffers of others.
  enum class Phase : std::uint8_t { queued, arriving, staging, direct, leaving, done };

  bool is_uneven() const { return call_.collective == schedule::Collective::alltoallv; }

  bool is_allreduce_of_two() const {
    return call_.collective == schedule::Collective::allreduce && group_.ranks() == 2;
  }

  bool begin();
  void enter();
  bool all_arrived();
  void choose_path();
  void compare_counts();

  /// The memory of this rank that others read and write. A span is empty if they do not access that buffer.
  struct SharedBuffers {
    std::span<const std::byte> input;
    std::span<const std::byte> output;
  };

  /// How other ranks can access the buffers of a rank. It is a part of the announcement.
  struct BufferAddresses {
    SymmetricOffset input = 0;  ///< address in symmetric memory; 0 if others cannot access the buffer
    SymmetricOffset output = 0;
  };

  bool is_source(Rank rank) const;
  SharedBuffers touched_by_peers() const;
  bool prefers_direct_access() const;
  void find_addresses();
  bool copies_input(Rank rank) const;
  void copy_input_to_output();
  bool inputs_ready();
  bool all_symmetric() const;
  void throw_if_peer_failed();
  void run_directly();
  void read_blocks_directly();
  void note_staged();
  BufferAddresses addresses_of(Rank rank) const;
  const std::byte* input_of(Rank rank);
  std::byte* output_of(Rank rank);
  void reduce_slice();
  bool advance_staging();
  // Each runs its step on the next chunk, and returns false if there is none or it must wait.
  bool try_stage();
  std::byte* buffer_to_fill(std::uint64_t chunk);
  bool try_sum();
  bool try_reduce();
  bool try_gather();
  void publish_consumed(std::uint64_t chunk);

  /// Chunks of this operation that have passed their last step on this rank.
  std::uint64_t consumed() const { return chunks_.needs_gather() ? gathered_ : reduced_; }

  /// Whether this counter is at least `value` on all other ranks for which `matters(rank)` is true. `seen`
  /// caches the values last read.
  template <class Predicate>
  bool all_reached(PaddedCounter Control::*member, std::vector<std::uint64_t>& seen, std::uint64_t value,
                   const Predicate& matters);
  /// Whether all ranks from which this one reads a chunk of this operation have staged it.
  bool is_staged(std::uint64_t chunk);
  /// Whether one counter is at least `wanted`. If not, remembers what the operation waits for.
  bool reached(Rank rank, const std::atomic<std::uint64_t>& value, std::uint64_t wanted);
  bool blocked(Rank rank, const std::atomic<std::uint64_t>& value, std::uint64_t wanted);

  bool waits_for_release() const { return phase_ == Phase::arriving && group_.tree() != nullptr; }

  void publish(PaddedCounter Control::*member, std::uint64_t value);
  void finish();
  [[noreturn]] void mismatch(Rank rank);
  [[noreturn]] void fail(transport::ControlMessage::Kind kind, const std::string& text);
  void report_failure(transport::ControlMessage::Kind kind, const std::string& text) noexcept;
  std::string label() const;

  /// What a rank stores in a per-operation counter to mark this operation. It is never 0, their initial
  /// value.
  std::uint64_t stamp() const { return number_ + 1; }

  bool waits_for_previous() const { return phase_ == Phase::queued && group_.current != number_; }

  Group& group_;
  const SizeThresholds& thresholds_;
  std::vector<std::size_t> counts_;  ///< see keep_counts()
  Call call_;
  const std::uint32_t sequence_;
  const transport::Signature signature_;
  std::uint64_t signature_hash_ = 0;
  std::uint64_t number_;  ///< number of the operation in the group; other backends do not count
  StagedCollective chunks_;
  Phase phase_ = Phase::queued;
  bool entered_ = false;
  bool failure_reported_ = false;
  Rank arrived_ = 0;    ///< all ranks below this one have started the operation
  Rank waits_for_ = 0;  ///< the rank that this one waits for
  /// The counter that this rank waits for, or null, and the value that it must reach.
  const std::atomic<std::uint64_t>* blocked_on_ = nullptr;
  std::uint64_t blocked_until_ = 0;
  std::uint64_t first_chunk_ = 0;  ///< Group::chunks when the operation started
  std::uint64_t staged_ = 0;  ///< chunks for which stage() was called; the next three count in the same way
  std::uint64_t summed_ = 0;
  std::uint64_t reduced_ = 0;
  std::uint64_t gathered_ = 0;
  BufferAddresses addresses_;
};

}  // namespace tutti::collectives::shm
