#include "synchronizer/lockstep/correction.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstddef>
#include <utility>

#include "base/bits.hpp"
#include "base/error.hpp"

namespace tutti::synchronizer {
namespace {

constexpr unsigned magnitude_bits = 31;

constexpr std::uint64_t lowest_bits(std::uint64_t value, unsigned count) {
  return value & ((std::uint64_t{1} << count) - 1);
}

class BitWriter {
 public:
  /// `count` is at most 32.
  void write(std::uint64_t bits, unsigned count) {
    pending_ |= lowest_bits(bits, count) << used_;
    used_ += count;
    if (used_ < 32) return;
    words_.push_back(static_cast<std::uint32_t>(pending_));
    pending_ >>= 32U;
    used_ -= 32;
  }

  /// An interleaved exponential Golomb code: 2 bits for 0 and 1, 4 bits for 2 to 5, and so on.
  void write_number(std::uint64_t number) {
    for (number += 2; number > 1; number /= 2) write(number % 2 + (number < 4 ? 2 : 0), 2);
  }

  std::vector<std::uint32_t> finish() {
    write(0, 31);
    return std::move(words_);
  }

 private:
  std::vector<std::uint32_t> words_;
  std::uint64_t pending_ = 0;
  unsigned used_ = 0;  ///< bits of `pending_`
};

class BitReader {
 public:
  explicit BitReader(std::span<const std::uint32_t> words) : words_(words) {}

  std::uint32_t read(unsigned count) {
    if (used_ < count) {
      base::require(!words_.empty(), "the correction in a record is too short");
      pending_ |= std::uint64_t{words_.front()} << used_;
      words_ = words_.subspan(1);
      used_ += 32;
    }
    used_ -= count;
    return static_cast<std::uint32_t>(lowest_bits(std::exchange(pending_, pending_ >> count), count));
  }

  std::uint64_t read_number(std::uint64_t max) {
    std::uint64_t digits = 0;
    std::uint64_t weight = 1;
    for (bool is_last = false; !is_last; weight *= 2) {
      const std::uint32_t pair = read(2);
      digits += pair % 2 * weight;
      is_last = pair >= 2;
    }
    const std::uint64_t number = weight + digits - 2;
    base::require(number <= max, "the correction in a record is invalid");
    return number;
  }

 private:
  std::span<const std::uint32_t> words_;
  std::uint64_t pending_ = 0;
  unsigned used_ = 0;
};

/// The move-to-front list of error magnitudes. place_of() returns `size` for a magnitude that is not in the
/// list.
struct RecentMagnitudes {
  static constexpr std::size_t size = 13;  ///< the longest list whose places fit in 6-bit codes

  std::size_t place_of(std::uint32_t magnitude) const {
    return static_cast<std::size_t>(std::ranges::find(list, magnitude) - list.begin());
  }

  void move_to_front(std::uint32_t magnitude, std::size_t place) {
    for (place = std::min(place, size - 1); place > 0; --place) list[place] = list[place - 1];
    list.front() = magnitude;
  }

  std::array<std::uint32_t, size> list{};
};

std::uint32_t predicted_bits(float estimate, std::uint32_t last_error) {
  const std::uint32_t bits = base::bits_of(estimate);
  return lowest_bits(bits, magnitude_bits) == 0 ? bits : bits + last_error;
}

/// Calls `visit(index, error)` for each wrong prediction.
template <class Visit>
void for_each_misprediction(std::span<const float> estimate, std::span<const float> values, Visit visit) {
  std::uint32_t error = 0;
  for (std::size_t i = 0; i < values.size(); ++i) {
    if (predicted_bits(estimate[i], error) == base::bits_of(values[i])) continue;
    error = base::bits_of(values[i]) - base::bits_of(estimate[i]);
    visit(i, error);
  }
}

}  // namespace

std::optional<std::vector<std::uint32_t>> correction_of(std::span<const float> estimate,
                                                        std::span<const float> values) {
  std::size_t wrong = 0;
  for_each_misprediction(estimate, values, [&](std::size_t, std::uint32_t) { ++wrong; });
  if (5 * wrong > 4 * values.size()) return std::nullopt;  // each misprediction takes up to about 40 bits
  BitWriter out;
  RecentMagnitudes recent;
  std::size_t next = 0;
  const auto write = [&](std::size_t index, std::uint32_t error) {
    const auto magnitude = static_cast<std::uint32_t>(lowest_bits(error, magnitude_bits));
    const std::size_t place = recent.place_of(magnitude);
    out.write_number(index - std::exchange(next, index + 1));
    out.write(error >> magnitude_bits, 1);
    out.write_number(place);
    if (place == RecentMagnitudes::size) out.write(magnitude, magnitude_bits);
    recent.move_to_front(magnitude, place);
  };
  if (wrong > 0) for_each_misprediction(estimate, values, write);
  out.write_number(values.size() - next);
  return out.finish();
}

void apply_correction(std::span<const std::uint32_t> correction, std::span<float> estimate) {
  BitReader in(correction);
  RecentMagnitudes recent;
  for (std::uint32_t error = 0;;) {
    const std::size_t right = in.read_number(estimate.size());
    if (error != 0) {
      for (float& value : estimate.first(right)) value = base::float_of(predicted_bits(value, error));
    }
    if (right == estimate.size()) return;
    const std::uint32_t highest_bit = in.read(1);
    const std::size_t place = in.read_number(RecentMagnitudes::size);
    const std::uint32_t magnitude =
        place < RecentMagnitudes::size ? recent.list[place] : in.read(magnitude_bits);
    recent.move_to_front(magnitude, place);
    error = highest_bit << magnitude_bits | magnitude;
    estimate[right] = base::float_of(base::bits_of(estimate[right]) + error);
    estimate = estimate.subspan(right + 1);
  }
}

}  // namespace tutti::synchronizer
