#pragma once

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <limits>
#include <span>
#include <vector>

#include "codecs/arithmetic/select.hpp"
#include "simd/simd.hpp"

/// Selects the largest values of an array, reading it only once if a good threshold is known.
///
/// The file codecs/arithmetic/select.hpp defines the terms. A Key is the magnitude of a float as an integer.
/// A Threshold is the smallest key to select, and the signs to select; see passes(). A Sampling is every n-th
/// element. NaN counts as larger than infinity, so it is selected first.
namespace tutti::codecs {

/// The selected values and their indices, in ascending order of indices. NaN has a single form.
struct SparseValues {
  std::vector<std::uint32_t> index;
  std::vector<float> value;

  std::size_t size() const { return index.size(); }

  void clear() {
    index.clear();
    value.clear();
  }

  /// If NaN or infinity is among the values, sets all such elements of `kept` to zero. After an overflow
  /// there are more of them than one encoding holds, and the rest would spoil the following steps.
  void drop_overflow_from(std::span<float> kept) const {
    if (simd::all_finite(value)) return;
    std::ranges::replace_if(
        kept, [](float x) { return !std::isfinite(x); }, 0.0F);
  }
};

/// Processes one range of an array: may update its elements, and then finds those that reach the threshold.
/// Selections call it once for each range, in ascending order.
///
/// The range is elements first to first + count - 1. The function returns how many of them reach `cut`. It
/// writes their positions, relative to `first`, to `found`, which has room for `count` positions.
using SearchPass =
    std::function<std::size_t(std::size_t first, std::size_t count, Threshold cut, std::uint32_t* found)>;
/// Returns a SearchPass that only searches `values`. It refers to `values`, which must outlive it.
SearchPass find_pass(std::span<const float> values);
/// Returns a SearchPass that adds `in` to `values`, and searches the sums. It refers to both arrays, which
/// must outlive it.
SearchPass add_pass(std::span<const float> in, std::span<float> values);

/// Numbers of values for select_above().
struct SelectionLimits {
  std::size_t target = 0;  ///< number to reduce the selection to if it becomes too large
  std::size_t maximum = std::numeric_limits<std::size_t>::max();  ///< largest number that may be selected
};

/// Moves the values that reach the threshold from `values` to `entries`, and leaves zeros in their places.
/// `pass` must process the same array `values`. Previous contents of `entries` are discarded.
///
/// If there are more than limit.maximum, it raises the threshold so that about limit.target are selected in
/// the whole array. The others are returned to `values`. Returns the final threshold.
Key select_above(const SearchPass& pass, std::span<float> values, Threshold cut, SelectionLimits limit,
                 SparseValues& entries);
/// Moves exactly the `want` largest values to `entries`, or fewer if fewer are nonzero. Among equal values
/// those with the lowest index are selected. `want` must be at least 1, unless `values` is empty.
///
/// `guess` is an estimate of the threshold. If fewer than `want` values reach it, the array is searched again
/// without calling `pass`, so no update is repeated. Returns the smallest selected key, at most infinity_key.
Key select_exactly(const SearchPass& pass, std::span<float> values, Threshold guess, std::size_t want,
                   SparseValues& entries);
/// Like select_exactly(), with a threshold estimated from a sample. `draw` is any random number;
/// it decides with which element the sample starts. at(i) must return the value that the pass will give to
/// element i.
template <class ValueAt>
Key select_largest_by_sample(const SearchPass& pass, std::span<float> values, std::size_t want,
                             std::uint32_t draw, const ValueAt& at, SparseValues& entries);
/// Keeps the `want` largest entries and moves the others back to `values`. `want` must be at least 1, unless
/// there are no entries. Returns the smallest key that was kept, at most infinity_key.
Key keep_largest(SparseValues& entries, std::size_t want, std::span<float> values);
/// Moves all entries back to `values`. Afterwards there are no entries.
void restore_values(SparseValues& entries, std::span<float> values);

/// The k-th largest key.
struct KthLargest {
  Key key = 0;
  std::size_t equal = 0;  ///< how many of the k largest values have this key
};

/// Returns the k-th largest key of `values`. `k` is from 1, for the largest, to values.size(). Long arrays
/// are not sorted: it counts digits of 11, 11 and 9 bits in three rounds.
KthLargest kth_largest(std::span<const float> values, std::size_t k);

/// Estimates a threshold that `want` of `count` values reach, from a sample. The estimate errs on the low
/// side.
template <class ValueAt>
Key guess_threshold(std::size_t count, std::size_t want, Sampling sampling, const ValueAt& at);
/// Estimates the threshold from values that were already sampled.
Key guess_from(std::span<const float> sampled, std::size_t count, std::size_t want);
/// Returns the sample of select_largest_by_sample(): one in 128 elements, within limits that keep it
/// meaningful and cheap.
Sampling sampling_of(std::size_t count, std::uint32_t draw);

template <class ValueAt>
Key guess_threshold(std::size_t count, std::size_t want, Sampling sampling, const ValueAt& at) {
  std::vector<float> sampled;
  sampled.reserve(sampling.size(count));
  for (std::size_t i = sampling.first; i < count; i += sampling.stride) sampled.push_back(at(i));
  return guess_from(sampled, count, want);
}

template <class ValueAt>
Key select_largest_by_sample(const SearchPass& pass, std::span<float> values, std::size_t want,
                             std::uint32_t draw, const ValueAt& at, SparseValues& entries) {
  // The estimate lets slightly more values pass than wanted, so that one pass finds all candidates.
  const Key guess = guess_threshold(values.size(), want, sampling_of(values.size(), draw), at);
  return select_exactly(pass, values, {.threshold = guess}, want, entries);
}

}  // namespace tutti::codecs
