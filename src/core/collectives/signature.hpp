#pragma once

#include <array>
#include <atomic>
#include <cstdint>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "collectives/call.hpp"
#include "transport/transport.hpp"

namespace tutti::collectives {

/// A call as the program has made it: its number in the communicator of the program, and its signature.
struct ProgramCall {
  std::uint32_t sequence = 0;
  transport::Signature signature = {};
};

/// The signature of a call contains all arguments that must be equal on every rank: collective, type, op,
/// root, count, name, algorithm, order, prescale and counts. The first message between two ranks carries it,
/// so that a difference is found before data is received. If the call is a part of a hierarchical operation,
/// describe() shows the call that the program made.
transport::Signature signature_of(const Call& call);

/// Returns the number of the call for error messages: that of Call::program_call if it is set.
std::uint32_t shown_number(const Call& call, std::uint32_t sequence);

/// The latest calls of one rank on one communicator. One thread adds calls; other threads may read them
/// meanwhile.
class CallLog {
 public:
  /// Adds a call and returns its number. The signature also contains a hash of all earlier calls. So ranks
  /// notice a difference even if the current calls are equal.
  std::uint32_t add(const Call& call, transport::Signature& signature);

  std::uint32_t add(const Call& call) {
    transport::Signature signature;
    return add(call, signature);
  }

  /// Enlarges the log if necessary, so that it contains the calls from `oldest` on even after
  /// transport::sequence_window further ones. Only the thread that adds calls may call it.
  void keep_from(std::uint32_t oldest);

  /// The number of the next call.
  std::uint32_t next() const { return next_.load(std::memory_order_acquire); }

  /// The signature of a call. If contains(sequence) is false, the result is meaningless.
  transport::Signature at(std::uint32_t sequence) const;
  /// Whether the log contains this call. It is false for future calls and for those that were overwritten.
  bool contains(std::uint32_t sequence) const;

 private:
  /// The words are atomic because the progress thread reads them while the owner may overwrite an old entry.
  struct Entry {
    std::array<std::atomic<std::uint64_t>, 6> words{};
  };

  /// Call n is in entry n modulo the number of entries, which is a power of two.
  struct Ring {
    std::vector<Entry> entries;
    std::uint32_t first = 0;              ///< the first call that was ever stored here
    std::unique_ptr<Ring> previous = {};  ///< the smaller ring before it, which a thread may still be reading

    std::uint32_t size() const { return static_cast<std::uint32_t>(entries.size()); }

    void store(std::uint32_t sequence, const transport::Signature& signature);
  };

  std::atomic<std::uint32_t> next_ = 0;
  std::uint64_t history_ = 0;
  std::unique_ptr<Ring> owned_ =
      std::make_unique<Ring>(Ring{std::vector<Entry>(2 * transport::sequence_window)});
  std::atomic<const Ring*> ring_ = owned_.get();
};

/// A hash of the signature.
std::uint64_t hash_of(const transport::Signature& signature);

/// The advice that ends all messages about calls that differ.
inline constexpr std::string_view mismatch_advice =
    "call the same operations in the same order, with the same count, type, op and name, on every rank";

/// The same for the counts of an alltoallv.
inline constexpr std::string_view uneven_counts_advice =
    "in_counts[r] of each rank s must equal out_counts[s] of rank r";

/// Completes the sentence "rank 3 called ..." with the call of the other rank, for example "allgather of 12
/// f32 instead". If only earlier calls differ, it says so.
std::string difference(const transport::Signature& here, const transport::Signature& there);

/// Describes a call, for example "allreduce sum of 1024 f32 'conv1.weight' [5f3a09c1]". The name is limited
/// to 16 characters. The number in brackets is a hash of the remaining arguments.
std::string describe(const transport::Signature& signature);

/// Names an operation in error messages, for example "operation #12, allreduce sum of 1024 f32 'w'
/// [5f3a09c1], on rank 0 (host, pid 4711)". `rank` describes the rank.
std::string label_of(std::uint32_t number, const transport::Signature& signature, std::string_view rank);

}  // namespace tutti::collectives
