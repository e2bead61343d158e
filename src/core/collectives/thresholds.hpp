#pragma once

#include <algorithm>
#include <cstddef>
#include <limits>

#include "base/host.hpp"
#include "tutti/types.hpp"

namespace tutti::collectives {

/// Capacity in bytes of the slot in which a rank announces a shared-memory collective.
inline constexpr std::size_t slot_payload = 8192;

/// Up to this number of ranks, each can afford to read the flags and the short contributions of all others.
inline constexpr Rank few_ranks = 8;

/// Sizes in bytes at which a collective in shared memory changes its method. They must be equal on all ranks
/// of a node. No method changes the bits of a result. The defaults were measured on AMD Zen 3 and Zen 5.
struct SizeThresholds {
  /// Largest contribution that is sent together with the arrival flag. It must not exceed slot_payload.
  std::size_t slot_bytes = slot_payload;
  std::size_t flat_bytes = 16384;             ///< largest contribution of which every rank reduces everything
  std::size_t flat_bytes_of_two = 128 << 10;  ///< the same for two ranks
  /// Replaces flat_bytes_of_two for reductions that compute in a wider type, such as bf16 sums in fp32. These
  /// need more arithmetic, so on Intel processors, dividing the work between the ranks pays off earlier.
  std::size_t converted_flat_bytes_of_two = 128 << 10;
  std::size_t staged_bytes = 16384;  ///< largest allreduce that does not access symmetric buffers directly
  /// The size limit of a method for the allreduce of two ranks whose buffers are in shared (symmetric)
  /// memory. Each rank copies half of its input to its own output buffer, and the other rank reduces into
  /// that half. Above the limit, ranks read each other's input directly.
  std::size_t copied_bytes_of_two = 768 << 10;
  std::size_t stream_bytes = 2 << 20;          ///< smallest output written with non-temporal stores
  std::size_t stream_bytes_of_two = 12 << 20;  ///< the same for two ranks
  /// The shortest chunk of a call whose data flows one way; see one_way_chunk().
  std::size_t one_way_bytes = 16384;

  /// The thresholds for Intel processors, measured on a Xeon (Skylake). There, two ranks are fastest if each
  /// reduces everything from staging buffers, or reads the other's symmetric input directly. Reductions that
  /// compute in a wider type are an exception. Non-temporal stores are not faster than ordinary ones.
  static SizeThresholds for_intel() {
    constexpr std::size_t any = std::numeric_limits<std::size_t>::max();
    return {
        .flat_bytes_of_two = any, .copied_bytes_of_two = 0, .stream_bytes = any, .stream_bytes_of_two = any};
  }

  /// Returns the thresholds that suit this machine: those measured on Intel if it has an Intel CPU, and
  /// otherwise those measured on AMD.
  static SizeThresholds for_this_processor() {
    return base::has_intel_processor() ? for_intel() : SizeThresholds{};
  }

  /// Whether every rank reduces everything, instead of a slice. That needs one synchronization less.
  /// `converts` says whether the accumulator type differs from the element type.
  ///
  /// All ranks together then read ranks² × bytes, which may not exceed that of few_ranks. A cache line is
  /// always allowed.
  bool is_flat(std::size_t bytes, Rank ranks, bool converts) const {
    if (ranks > few_ranks) {
      const auto square = static_cast<std::size_t>(ranks) * static_cast<std::size_t>(ranks);
      return bytes <= std::max<std::size_t>(64, flat_bytes * few_ranks * few_ranks / square);
    }
    const std::size_t of_two = converts ? converted_flat_bytes_of_two : flat_bytes_of_two;
    return bytes <= std::max(slot_bytes, ranks > 2 ? flat_bytes : of_two);
  }

  /// The longest chunk of a call whose data flows one way. Its readers are idle until the first chunk is
  /// staged, so even a call that fits into a staging buffer is divided.
  std::size_t one_way_chunk(std::size_t bytes) const { return std::max(one_way_bytes, bytes / 8); }

  /// Whether an output is written with non-temporal stores. Do not ask this for calls in place: their output
  /// was just read, so it is in the caches already.
  bool streams(std::size_t bytes, Rank ranks) const {
    return bytes >= (ranks > 2 ? stream_bytes : stream_bytes_of_two);
  }
};

}  // namespace tutti::collectives
