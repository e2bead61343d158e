#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <string_view>

#include "codecs/arithmetic/select.hpp"

namespace tutti::codecs {

/// Names of state entries of codecs that select values: an array, and two numbers for each slice (see
/// state_name() in codecs/codec.hpp).
inline constexpr std::string_view momentum_name = "momentum";
inline constexpr std::string_view threshold_name = "threshold";
inline constexpr std::string_view reuses_name = "reuses";

/// How `topk` and `dgc` select the values that they send.
struct Selection {
  double density = 0;        ///< fraction of the elements that is sent
  std::uint64_t warmup = 0;  ///< steps at the start in which a larger fraction is sent, see dgc_density()
  bool sends_bf16 = false;   ///< whether values are sent as bf16 instead of fp32
  std::uint64_t threshold_reuses = 0;  ///< number of further encodings that use the same threshold
  float momentum = 0;                  ///< momentum coefficient, for dgc
  double clip = 0;                     ///< limit of the gradient norm, for dgc; 0 for none, see dgc_scale()

  /// Returns whether the codec corrects gradients by momentum or clips them before adding them to the
  /// residual.
  bool corrects_gradients() const { return momentum != 0 || clip != 0; }

  /// Returns how many of `count` elements should be sent in this step.
  std::size_t target_count(std::size_t count, std::uint64_t step) const {
    return selected_count(dgc_density(density, step, warmup), count);
  }

  /// Returns the largest number of elements that may be sent. It exceeds target_count() by a quarter if
  /// thresholds are reused.
  std::size_t max_count(std::size_t count, std::uint64_t step) const {
    const std::size_t want = target_count(count, step);
    return threshold_reuses == 0 ? want : std::min(count, (5 * want + 3) / 4);
  }

  /// Returns whether this encoding must search for a new threshold. `left` is the number of uses that the
  /// last threshold has left; it is a number of the codec state, and is updated.
  bool needs_search(double& left) const {
    const bool now = left < 1;
    left = now ? static_cast<double>(threshold_reuses) : left - 1;
    return now;
  }
};

}  // namespace tutti::codecs
