#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <limits>
#include <memory>
#include <span>
#include <string>
#include <string_view>

#include "base/bits.hpp"
#include "base/error.hpp"
#include "codecs/arithmetic/select.hpp"
#include "codecs/codec.hpp"
#include "codecs/loops/select.hpp"
#include "codecs/sparse/select.hpp"
#include "codecs/sparse/wire.hpp"

namespace tutti::codecs {
namespace {

/// redsync: our reconstruction of RedSync (Fang, Fu, Yang, Hsieh, 2018), with error feedback. The size of the
/// whole parameter decides how gradient + residual is sent:
///   below `small` KiB: all values, uncompressed;
///   below `large` KiB: exactly the k largest, found by trimmed top-k. Its thresholds are
///     mean + r (max - mean) for r = 0.8, 0.6, …, 0; the first one that k values reach gives the candidates;
///   otherwise: all values above a threshold that k to 2k values reach. A search finds it, and the next
///     `reuse` encodings use it again.
/// With quantized=on, only values of one sign are sent, positive at even steps and negative at odd ones, and
/// all as their mean. NaN and infinity are always sent, and make the mean NaN or infinite.
///
/// Only the paper's abstract was available, so none of these rules or defaults is verified against it. We
/// knowingly depart from RedSync, as we understand it, in these points:
/// - There is no momentum correction, momentum masking or clipping (dgc has them), and no dense warm-up.
/// - Small parameters travel in the same allgather as the others, not in a dense allreduce.
/// - The search cuts the range of bit patterns into nine parts per pass, instead of bisecting r. Each sign
///   has its own threshold, which is dropped early if fewer than k / 2 values reach it.
/// - The residual keeps the quantization error, instead of being zeroed where values were sent.
/// - The output layer is quantized too, since a codec cannot tell which layer that is.
///
/// Encoding: fp32 values for small parameters. Otherwise sparse/wire.hpp, with about 2 bytes for each value
/// sent with quantized=on, otherwise 6. Reduction: an allgather, after which each rank adds all encodings.
///
/// Uncompressed gradients are faster from 4 / density ranks on with quantized=on: 4000 ranks at 0.1 %.
/// Parameters below `small` are better reduced in an uncompressed bucket.
class RedSync final : public Codec {
 public:
  struct Settings {
    double density = 0;
    std::uint64_t small = 0;  ///< bytes
    std::uint64_t large = 0;  ///< bytes
    std::uint64_t reuse = 0;
    bool quantized = true;
  };

  explicit RedSync(const Settings& settings)
      : settings_(settings),
        format_(settings.quantized ? SparseFormat::Values::one : SparseFormat::Values::fp32) {}

  Aggregation aggregation() const override { return Aggregation::allgather; }

  bool has_feedback() const override { return true; }

  std::size_t max_bytes(std::size_t count) const override {
    const std::size_t sparse = format_.bound(count, max_selected(count));
    return sizeof(float) * count < settings_.small ? std::max(sparse, sizeof(float) * count) : sparse;
  }

  std::size_t encode(const TensorSlice& slice, std::span<const float> in, CodecState& state,
                     std::span<std::byte> out) override {
    const auto residual = state.residual(slice, in.size());
    if (is_small(slice)) return encode_dense(in, residual, out);
    SignFilter side = SignFilter::both;
    if (settings_.quantized) side = slice.step % 2 == 0 ? SignFilter::positive : SignFilter::negative;
    if (sizeof(float) * slice.size < settings_.large) {
      select_trimmed(in, residual, side);
    } else {
      select_by_search(slice, in, residual, side, state);
    }
    entries_.drop_overflow_from(residual);
    if (!settings_.quantized) return format_.write(in.size(), entries_.index, entries_.value, out);
    const std::array<float, 1> mean{mean_of(entries_.value)};
    for (std::size_t i = 0; i < entries_.size(); ++i)
      residual[entries_.index[i]] = remainder(entries_.value[i], mean[0]);
    return format_.write(in.size(), entries_.index, mean, out);
  }

 protected:
  void read(const TensorSlice& slice, std::span<const std::byte> in, std::span<float> values,
            bool add) const override {
    if (!is_small(slice)) return format_.decode(in, values, add);
    if (in.size() != values.size_bytes())
      base::fail<MismatchError>(
          "redsync: received {} bytes for {} elements of a small parameter, expected {}; do all ranks use "
          "the same codec?",
          in.size(), values.size(), values.size_bytes());
    for (std::size_t i = 0; i < values.size(); ++i) {
      const auto value = base::load<float>(in.data() + sizeof(float) * i);
      values[i] = add ? values[i] + value : value;
    }
  }

 private:
  bool is_small(const TensorSlice& slice) const { return sizeof(float) * slice.size < settings_.small; }

  std::size_t max_selected(std::size_t count) const {
    return std::min(count, 2 * selected_count(settings_.density, count));
  }

  /// Sends all values. The residual is usually 0 here; it is not if an earlier codec had other size limits.
  static std::size_t encode_dense(std::span<const float> in, std::span<float> residual,
                                  std::span<std::byte> out) {
    for (std::size_t i = 0; i < in.size(); ++i) {
      const float value = canonical(in[i] + residual[i]);
      base::store(out.data() + sizeof(float) * i, value);
      residual[i] = 0;
    }
    return sizeof(float) * in.size();
  }

  static loops::MagnitudeStatistics add(std::span<const float> in, std::span<float> residual) {
    loops::MagnitudeStatistics magnitudes;
    for (std::size_t first = 0; first < in.size(); first += search_chunk)
      loops::add_and_measure(in.data() + first, residual.data() + first,
                             std::min<std::size_t>(search_chunk, in.size() - first), magnitudes);
    return magnitudes;
  }

  void select_trimmed(std::span<const float> in, std::span<float> residual, SignFilter side) {
    const std::size_t wanted = selected_count(settings_.density, in.size());
    const loops::MagnitudeStatistics magnitudes = add(in, residual);
    Key threshold = infinity_key;
    if (magnitudes.largest < infinity_key) {
      const auto thresholds =
          trimmed_thresholds(magnitudes.sum / static_cast<double>(in.size()), magnitudes.largest);
      std::array<std::uint64_t, loops::thresholds_per_pass> counts{};
      loops::count_passing(residual.data(), in.size(), thresholds, side, counts);
      const auto enough = std::ranges::find_if(counts, [wanted](std::uint64_t n) { return n >= wanted; });
      threshold =
          enough == counts.end() ? min_key : thresholds[static_cast<std::size_t>(enough - counts.begin())];
    }
    select_above(find_pass(residual), residual, {.threshold = threshold, .side = side}, {.target = wanted},
                 entries_);
    keep_largest(entries_, std::max<std::size_t>(wanted, 1), residual);
  }

  void select_by_search(const TensorSlice& slice, std::span<const float> in, std::span<float> residual,
                        SignFilter side, CodecState& state) {
    const std::string_view sign_suffix = side == SignFilter::negative   ? "-"
                                         : side == SignFilter::positive ? "+"
                                                                        : "";
    double& cached_threshold =
        state.number(state_name(std::string("threshold") + std::string(sign_suffix), slice.offset));
    double& reuses_left =
        state.number(state_name(std::string("reuses") + std::string(sign_suffix), slice.offset));
    const std::size_t wanted = selected_count(settings_.density, in.size());
    const SelectionLimits limit{.target = wanted, .maximum = max_selected(in.size())};
    if (reuses_left < 1) {
      const loops::MagnitudeStatistics magnitudes = add(in, residual);
      cached_threshold =
          magnitudes.largest < infinity_key
              ? search(residual, magnitudes.sum / static_cast<double>(in.size()), magnitudes.largest, side)
              : infinity_key;
      // A threshold that only NaN and infinity reach must not be reused.
      reuses_left = magnitudes.largest < infinity_key ? static_cast<double>(settings_.reuse) : 0;
      select_above(find_pass(residual), residual,
                   {.threshold = static_cast<Key>(cached_threshold), .side = side}, limit, entries_);
      return;
    }
    reuses_left -= 1;
    const Threshold cut{.threshold = static_cast<Key>(cached_threshold), .side = side};
    cached_threshold = select_above(add_pass(in, residual), residual, cut, limit, entries_);
    if (2 * entries_.size() < wanted) reuses_left = 0;
  }

  /// Returns a threshold that k to 2k values reach. If equal values prevent that, it returns the largest one
  /// that at least k reach. If fewer than k are nonzero, all of them pass.
  Key search(std::span<const float> values, double mean, Key largest, SignFilter side) const {
    const std::size_t wanted = selected_count(settings_.density, values.size());
    const Key middle = std::clamp(key_of(static_cast<float>(mean)), min_key, std::max(largest, min_key));
    Interval interval{.low = middle, .high = std::max(largest, min_key) + 1};
    bool reached = false;  // whether at least k values are known to reach interval.low
    while (interval.high - interval.low > 1 || !reached) {
      auto thresholds = inner_thresholds(interval);
      // The lower end must be counted once, too.
      if (!reached) thresholds[0] = interval.low;
      std::array<std::uint64_t, loops::thresholds_per_pass> counts{};
      loops::count_passing(values.data(), values.size(), thresholds, side, counts);
      std::size_t i = loops::thresholds_per_pass;
      while (i > 0 && counts[i - 1] < wanted) --i;
      if (i == 0 && reached) {
        interval.high = thresholds[0];
        continue;
      }
      if (i == 0) {
        // Fewer than k values are above the mean, or fewer than k are nonzero.
        if (interval.low == min_key) return min_key;
        interval = {.low = min_key, .high = interval.low};
        continue;
      }
      if (counts[i - 1] <= 2 * wanted) return thresholds[i - 1];
      if (i < loops::thresholds_per_pass) interval.high = thresholds[i];
      interval.low = thresholds[i - 1];
      reached = true;
    }
    return interval.low;
  }

  static float mean_of(std::span<const float> values) {
    if (values.empty()) return 0;
    double sum = 0;
    for (const float value : values) sum += static_cast<double>(value);
    return canonical(static_cast<float>(sum / static_cast<double>(values.size())));
  }

  /// Returns the residual of `value`. If another value made the mean NaN or infinite, a finite value is kept.
  static float remainder(float value, float mean) {
    return std::isfinite(mean) || !std::isfinite(value) ? residual_after(value, mean) : value;
  }

  Settings settings_;
  SparseFormat format_;
  SparseValues entries_;
};

std::unique_ptr<Codec> make_redsync(OptionParser& options) {
  constexpr std::uint64_t max_kib = 1U << 30U;
  const double density = options.real("density", 0.001, 1e-7, 1, "Fraction of the values that is sent");
  const std::uint64_t small_kib =
      options.number("small", 128, 0, max_kib, "Tensors below this many KiB are sent uncompressed");
  const std::uint64_t large_kib = options.number(
      "large", 4096, 0, max_kib, "Tensors of at least this many KiB use an approximate threshold");
  const RedSync::Settings settings{
      .density = density,
      .small = small_kib << 10U,
      .large = large_kib << 10U,
      .reuse = options.number("reuse", 5, 0, 1000000, "Reuse each approximate threshold this many times"),
      .quantized = options.flag(
          "quantized", true, "Send values of only one sign in each step, and replace them with their mean"),
  };
  return std::make_unique<RedSync>(settings);
}

}  // namespace

CodecDescriptor describe_redsync() {
  return {.name = "redsync",
          .summary =
              "Sparsification to the values above a threshold. Our reconstruction of RedSync (Fang et al., "
              "2018), without momentum correction or warm-up",
          .make = make_redsync,
          .advice = delayed_gradient_advice(),
          .variants = {"small=0:density=0.05", "small=0:density=0.05:quantized=off",
                       "small=0:density=0.05:large=0:quantized=off", "small=0:density=0.05:large=0"},
          .max_error = 0.999};
}

}  // namespace tutti::codecs
