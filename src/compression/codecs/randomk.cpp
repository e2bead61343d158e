#include <algorithm>
#include <array>
#include <cstdint>
#include <cstring>
#include <limits>
#include <memory>
#include <span>

#include "base/bits.hpp"
#include "base/error.hpp"
#include "codecs/arithmetic/select.hpp"
#include "codecs/codec.hpp"
#include "codecs/loops/select.hpp"
#include "codecs/sparse/select.hpp"

namespace tutti::codecs {
namespace {

/// Computes which elements of a slice are sent. Draws do not depend on the rank, so that all ranks send the
/// same elements.
class SampledElements {
 public:
  SampledElements(const TensorSlice& slice, std::size_t count, std::size_t entries)
      : draws_(draws_of(slice)), offset_(slice.offset), count_(count), entries_(entries) {
    draws_.rank = 0;
  }

  /// Returns the element of an entry. Consecutive entries are cheapest, since one draw serves four of them.
  std::size_t element(std::size_t entry) {
    const std::uint64_t number = offset_ + entry;
    if (number / 4 != group_) four_ = draws_.group(group_ = number / 4);
    return sample_range(entry, entries_, count_).drawn(four_[number % 4]);
  }

 private:
  RandomKey draws_;
  std::uint64_t offset_;
  std::size_t count_;
  std::size_t entries_;
  std::uint64_t group_ = std::numeric_limits<std::uint64_t>::max();
  std::array<std::uint32_t, 4> four_{};
};

/// randomk: sends k = ceil(density · n) random elements of the n of a slice, the same ones on every rank. The
/// seed, step and parameter determine them. One element is drawn from each of k ranges of equal length, so
/// that they are sorted and distinct. (The random-k of Stich, Cordonnier, Jaggi, Sparsified SGD with memory,
/// 2018, draws k of n at once; each element is as likely here.)
///
/// Encoding: k fp32 values, little endian, without indices. feedback=on: the residual keeps the other values.
/// feedback=off: values are scaled by n / k, so that their expected value is exact. If any value of the slice
/// is NaN or infinite, all values sent are NaN. Reduction: an allreduce of k values.
///
/// This codec is a baseline: at equal density it learns far more slowly than topk. An element waits for 1 /
/// density steps on average, whatever its size, so the default density is ten times that of topk.
class RandomK final : public LinearCodec {
 public:
  RandomK(double density, bool feedback) : density_(density), feedback_(feedback) {}

  bool has_feedback() const override { return feedback_; }

  std::size_t max_bytes(std::size_t count) const override {
    return sizeof(float) * selected_count(density_, count);
  }

  std::size_t encode(const TensorSlice& slice, std::span<const float> in, CodecState& state,
                     std::span<std::byte> out) override {
    const std::size_t entries = selected_count(density_, in.size());
    base::require(in.size() <= 0xFFFFFFFFU,
                  "randomk: cannot encode {} elements at once, the limit is 2^32 - 1; exclude this parameter "
                  "from compression",
                  in.size());
    const std::size_t not_finite =
        feedback_ ? send_with_feedback(slice, in, state, out) : send(slice, in, out);
    if (not_finite > 0) {
      for (std::size_t i = 0; i < entries; ++i) put(out, i, std::numeric_limits<float>::quiet_NaN());
    }
    return max_bytes(in.size());
  }

 protected:
  void read(const TensorSlice& slice, std::span<const std::byte> in, std::span<float> values,
            bool add) const override {
    if (in.size() != max_bytes(values.size()))
      base::fail<MismatchError>(
          "randomk: received {} bytes for {} elements, expected {}; do all ranks use the same codec?",
          in.size(), values.size(), max_bytes(values.size()));
    if (!add) std::ranges::fill(values, 0.0F);
    const std::size_t entries = selected_count(density_, values.size());
    SampledElements support(slice, values.size(), entries);
    for (std::size_t i = 0; i < entries; ++i) {
      const auto value = base::load<float>(in.data() + sizeof(float) * i);
      float& element = values[support.element(i)];
      element = add ? element + value : value;
    }
  }

 private:
  /// Encodes with error feedback. Like send(), it returns how many values are NaN or infinite.
  std::size_t send_with_feedback(const TensorSlice& slice, std::span<const float> in, CodecState& state,
                                 std::span<std::byte> out) {
    const auto residual = state.residual(slice, in.size());
    const std::size_t entries = selected_count(density_, in.size());
    SampledElements support(slice, in.size(), entries);
    const SearchPass add = add_pass(in, residual);
    std::array<std::uint32_t, search_chunk> found;
    std::size_t not_finite = 0;
    std::size_t entry = 0;
    std::size_t element = entries > 0 ? support.element(0) : in.size();
    for (std::size_t first = 0; first < in.size(); first += search_chunk) {
      const std::size_t end = std::min<std::size_t>(in.size(), first + search_chunk);
      const std::size_t here = add(first, end - first, {.threshold = infinity_key}, found.data());
      while (element < end) {
        put(out, entry, residual[element]);
        residual[element] = 0;
        element = ++entry < entries ? support.element(entry) : in.size();
      }
      // The NaNs that are sent report these values. In the residual they would spoil every later step.
      for (std::size_t i = 0; i < here; ++i) residual[first + found[i]] = 0;
      not_finite += here;
    }
    return not_finite;
  }

  std::size_t send(const TensorSlice& slice, std::span<const float> in, std::span<std::byte> out) const {
    const std::size_t entries = selected_count(density_, in.size());
    SampledElements support(slice, in.size(), entries);
    const auto factor =
        entries > 0 ? static_cast<float>(static_cast<double>(in.size()) / static_cast<double>(entries))
                    : 0.0F;
    for (std::size_t i = 0; i < entries; ++i) put(out, i, in[support.element(i)] * factor);
    std::array<std::uint32_t, search_chunk> found;
    std::size_t not_finite = 0;
    for (std::size_t first = 0; first < in.size(); first += search_chunk)
      not_finite += loops::find(in.data() + first, std::min<std::size_t>(search_chunk, in.size() - first),
                                {.threshold = infinity_key}, found.data());
    return not_finite;
  }

  static void put(std::span<std::byte> out, std::size_t entry, float value) {
    base::store(out.data() + sizeof(float) * entry, value);
  }

  double density_;
  bool feedback_;
};

std::unique_ptr<Codec> make_randomk(OptionParser& options) {
  const double density = options.real("density", 0.1, 1e-7, 1, "Fraction of the values that is sent");
  const bool has_feedback = options.flag(
      "feedback", true, "Error feedback: keep unsent values for later. If off, scale up the sent values");
  return std::make_unique<RandomK>(density, has_feedback);
}

}  // namespace

CodecDescriptor describe_randomk() {
  return {.name = "randomk",
          .summary =
              "Sparsification to random positions, which are the same on all ranks. After Stich et al., "
              "Sparsified SGD with memory, 2018",
          .make = make_randomk,
          .advice = delayed_gradient_advice(),
          .variants = {"density=0.01", "density=0.05:feedback=off", "density=0.05"},
          .max_error = 0.999};
}

}  // namespace tutti::codecs
