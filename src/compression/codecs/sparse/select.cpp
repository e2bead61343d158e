#include "codecs/sparse/select.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>

#include "base/random.hpp"
#include "codecs/loops/select.hpp"

namespace tutti::codecs {
namespace {

constexpr std::size_t bins = 2048;

/// A bin of a histogram of keys.
struct Bin {
  std::size_t number;
  std::size_t k;  ///< the wanted value is the k-th largest of this bin
};

/// Returns the bin that has the k-th largest value.
Bin bin_of(const std::array<std::uint32_t, bins>& histogram, std::size_t k) {
  std::size_t number = bins - 1;
  for (; number > 0 && histogram[number] < k; --number) k -= histogram[number];
  return {number, k};
}

/// Returns the lower edge of the bin that has the k-th largest value. At least `k` values reach it, unless
/// there are fewer.
Key lower_edge(std::span<const float> values, SignFilter side, std::size_t k) {
  std::array<std::uint32_t, bins> histogram{};
  const Threshold any{.threshold = min_key, .side = side};
  for (const float value : values) histogram[key_of(value) >> 20U] += passes(value, any) ? 1U : 0U;
  const auto edge = static_cast<Key>(bin_of(histogram, k).number << 20U);
  return std::clamp(edge, min_key, infinity_key);
}

/// Finds the k-th largest by quickselect, which is faster than a histogram with more bins than values.
/// Unlike those of std::nth_element, its loops have no branches that random values would mispredict.
KthLargest kth_of_few(std::span<const float> values, std::size_t k) {
  std::vector<Key> keys(values.size());
  std::ranges::transform(values, keys.begin(), key_of);
  for (;;) {
    // Any fixed position would take quadratic time for some smooth inputs.
    const Key pivot = keys[(base::mix(keys.size()) >> 32U) * keys.size() >> 32U];
    std::uint32_t larger = 0;
    std::uint32_t equal = 0;
    for (const Key key : keys) {
      larger += key > pivot ? 1U : 0U;
      equal += key == pivot ? 1U : 0U;
    }
    const bool is_larger = k <= larger;
    if (!is_larger && k <= larger + equal) return {.key = pivot, .equal = k - larger};
    if (!is_larger) k -= larger + equal;
    std::size_t size = 0;
    for (const Key key : keys) {
      keys[size] = key;
      size += (is_larger ? key > pivot : key < pivot) ? 1U : 0U;
    }
    keys.resize(size);
  }
}

/// Returns the keys that have the same digit, in the bits from `shift` on, as the k-th largest key. `k` is
/// updated to its number among them. Values are floats or keys, which have equal bits above the digit.
template <class Value>
std::vector<Key> alike(std::span<const Value> values, unsigned shift, std::size_t& k) {
  const auto key = [](Value value) { return std::bit_cast<Key>(value) & 0x7FFFFFFFU; };
  const auto digit = [shift](Key of) { return (of >> shift) % bins; };
  // Two histograms avoid waiting: neighboring values are often in the same bin, and each increment depends on
  // the previous one.
  std::array<std::array<std::uint32_t, bins>, 2> counts{};
  for (std::size_t i = 0; i < values.size(); ++i) ++counts[i % 2][digit(key(values[i]))];
  for (std::size_t i = 0; i < bins; ++i) counts[0][i] += counts[1][i];
  const Bin bin = bin_of(counts[0], k);
  k = bin.k;
  // One more element, since the loop writes past the last.
  std::vector<Key> in_bin(counts[0][bin.number] + 1);
  std::size_t size = 0;
  for (const Value value : values) {
    in_bin[size] = key(value);
    size += digit(key(value)) == bin.number ? 1U : 0U;
  }
  in_bin.resize(size);
  return in_bin;
}

}  // namespace

SearchPass find_pass(std::span<const float> values) {
  return [values](std::size_t first, std::size_t count, Threshold cut, std::uint32_t* found) {
    return loops::find(values.data() + first, count, cut, found);
  };
}

SearchPass add_pass(std::span<const float> in, std::span<float> values) {
  return [in, values](std::size_t first, std::size_t count, Threshold cut, std::uint32_t* found) {
    return loops::add_and_find(in.data() + first, values.data() + first, count, cut, found);
  };
}

KthLargest kth_largest(std::span<const float> values, std::size_t k) {
  if (values.size() < bins) return kth_of_few(values, k);
  std::vector<Key> keys = alike(values, 20, k);
  for (const unsigned shift : {9U, 0U}) keys = alike(std::span<const Key>(keys), shift, k);
  return {.key = keys.front(), .equal = k};
}

Key guess_from(std::span<const float> sampled, std::size_t count, std::size_t want) {
  if (sampled.empty()) return min_key;
  const auto size = static_cast<double>(sampled.size());
  double k = static_cast<double>(want) * (size / static_cast<double>(count));
  // It is raised by three standard deviations of the number of wanted values in the sample, unless the
  // sample is complete.
  if (sampled.size() < count) k += 3 * std::sqrt(k) + 8;
  if (k > size) return min_key;
  const auto whole = std::max<std::size_t>(1, static_cast<std::size_t>(std::ceil(k)));
  return std::clamp(kth_largest(sampled, whole).key, min_key, infinity_key);
}

Sampling sampling_of(std::size_t count, std::uint32_t draw) {
  return sample(count, std::clamp<std::size_t>(count / 128, 1024, 16384), draw);
}

void restore_values(SparseValues& entries, std::span<float> values) {
  for (std::size_t i = 0; i < entries.size(); ++i) values[entries.index[i]] = entries.value[i];
  entries.clear();
}

Key keep_largest(SparseValues& entries, std::size_t want, std::span<float> values) {
  if (entries.size() <= want) {
    Key smallest = entries.size() == 0 ? min_key : infinity_key;
    for (const float value : entries.value) smallest = std::min(smallest, key_of(value));
    return smallest;
  }
  auto [smallest, equal] = kth_largest(entries.value, want);
  std::size_t kept = 0;
  for (std::size_t i = 0; i < entries.size(); ++i) {
    const Key key = key_of(entries.value[i]);
    const bool last = key == smallest && equal > 0;
    if (last) --equal;
    if (last || key > smallest) {
      entries.index[kept] = entries.index[i];
      entries.value[kept++] = entries.value[i];
    } else {
      values[entries.index[i]] = entries.value[i];
    }
  }
  entries.index.resize(kept);
  entries.value.resize(kept);
  return std::min(smallest, infinity_key);
}

Key select_above(const SearchPass& pass, std::span<float> values, Threshold cut, SelectionLimits limit,
                 SparseValues& entries) {
  entries.clear();
  std::array<std::uint32_t, search_chunk> found;
  for (std::size_t first = 0; first < values.size(); first += search_chunk) {
    const std::size_t length = std::min<std::size_t>(search_chunk, values.size() - first);
    const std::size_t more = pass(first, length, cut, found.data());
    std::size_t at = entries.size();
    entries.index.resize(at + more);
    entries.value.resize(at + more);
    for (std::size_t i = 0; i < more; ++i, ++at) {
      const std::size_t element = first + found[i];
      entries.index[at] = static_cast<std::uint32_t>(element);
      entries.value[at] = canonical(values[element]);
      values[element] = 0;
    }
    if (entries.size() <= limit.maximum) continue;
    const std::size_t wanted = target_so_far(limit.target, first + length, values.size());
    cut.threshold = std::max(cut.threshold, keep_largest(entries, wanted, values));
  }
  return cut.threshold;
}

Key select_exactly(const SearchPass& pass, std::span<float> values, Threshold guess, std::size_t want,
                   SparseValues& entries) {
  select_above(pass, values, guess, {.target = want}, entries);
  if (entries.size() < want && guess.threshold > min_key) {
    restore_values(entries, values);
    const Threshold lower{.threshold = lower_edge(values, guess.side, want), .side = guess.side};
    select_above(find_pass(values), values, lower, {.target = want}, entries);
  }
  return keep_largest(entries, want, values);
}

}  // namespace tutti::codecs
