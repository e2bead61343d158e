// The loops of ScalarBlockCodec, for any format. They are plain C++, which the compiler may vectorize.
#include <algorithm>
#include <cmath>

#include "base/bits.hpp"
#include "base/error.hpp"
#include "codecs/arithmetic/block.hpp"
#include "tutti/codec.hpp"

namespace tutti::detail {
namespace {

/// Eight codes fill whole bytes, at most those of one integer. The first code is in its lowest bits.
constexpr std::size_t codes_in_group = 8;

std::size_t packed_bytes(std::size_t codes, unsigned bits) {
  return (codes * bits + 7) / 8;
}

}  // namespace

ScalarBlocks::ScalarBlocks(OptionParser& options, unsigned bits, float largest, float (*value)(std::uint8_t))
    : bits_(bits),
      largest_(largest),
      block_(options.number("block", 64, codes_in_group, codecs::max_block_size,
                            "Number of values that share one scale")),
      has_feedback_(options.flag("feedback", true,
                                 "Error feedback: keep the rounding error, and add it to the next values")),
      scaled_(block_),
      codes_(block_) {
  base::require(block_ % codes_in_group == 0, "invalid block={}: expected a multiple of {}", block_,
                codes_in_group);
  for (unsigned code = 0; code < 1U << bits; ++code)
    values_.push_back(value(static_cast<std::uint8_t>(code)));
}

std::size_t ScalarBlocks::max_bytes(std::size_t count) const {
  return (count + block_ - 1) / block_ * sizeof(float) + packed_bytes(count, bits_);
}

std::size_t ScalarBlocks::encode(const TensorSlice& slice, std::span<const float> in, CodecState& state,
                                 std::span<std::byte> out) {
  const std::size_t bytes = max_bytes(in.size());
  base::require(out.size() >= bytes, "the encoding of {} elements needs {} bytes, but the buffer has {}",
                in.size(), bytes, out.size());
  const std::span<float> residual = has_feedback_ ? state.residual(slice, in.size()) : std::span<float>();
  for (std::size_t at = 0; at < in.size(); at += block_) {
    const std::size_t count = std::min(block_, in.size() - at);
    encode_block(in.subspan(at, count), has_feedback_ ? residual.subspan(at, count) : residual,
                 out.data() + max_bytes(at));
  }
  return bytes;
}

void ScalarBlocks::encode_block(std::span<const float> in, std::span<float> residual, std::byte* out) {
  const std::span<float> scaled = std::span(scaled_).first(in.size());
  const std::span<std::uint8_t> codes = std::span(codes_).first(in.size());
  std::ranges::copy(in, scaled.begin());
  for (std::size_t i = 0; i < residual.size(); ++i) scaled[i] += residual[i];
  std::uint32_t largest = 0;
  for (const float x : scaled) largest = std::max(largest, base::bits_of(x) & codecs::magnitude_bits);
  const codecs::BlockScale scale = codecs::block_scale(largest, largest_);
  out = base::store(out, scale.scale);
  if (codecs::is_nan_scale(scale.scale)) {
    std::fill_n(out, packed_bytes(in.size(), bits_), std::byte{0});
    return;
  }

  for (float& x : scaled) x = std::clamp(x * scale.reciprocal, -largest_, largest_);
  round(scaled, codes);
  const unsigned highest = std::ranges::max(codes);
  base::require(highest < values_.size(), "nearest() returned the code {}, which does not fit in {} bits",
                highest, bits_);
  for (std::size_t i = 0; i < residual.size(); ++i)
    residual[i] = (in[i] + residual[i]) - values_[codes[i]] * scale.scale;

  for (std::size_t at = 0; at < codes.size(); at += codes_in_group) {
    const std::size_t count = std::min(codes_in_group, codes.size() - at);
    std::uint64_t group = 0;
    for (std::size_t i = 0; i < count; ++i) group |= std::uint64_t{codes[at + i]} << (i * bits_);
    for (std::size_t i = 0; i < packed_bytes(count, bits_); ++i)
      *out++ = static_cast<std::byte>(group >> (8 * i));
  }
}

void ScalarBlocks::read(const TensorSlice& /*slice*/, std::span<const std::byte> in, std::span<float> values,
                        bool add) const {
  if (in.size() != max_bytes(values.size()))
    base::fail<MismatchError>(
        "received {} bytes for {} elements, expected {}; do all ranks use the same codec?", in.size(),
        values.size(), max_bytes(values.size()));
  const std::byte* next = in.data();
  for (std::size_t first = 0; first < values.size(); first += block_) {
    const std::size_t end = std::min(first + block_, values.size());
    const auto scale = base::load<float>(next);
    next += sizeof scale;
    for (std::size_t at = first; at < end; at += codes_in_group) {
      const std::size_t count = std::min(codes_in_group, end - at);
      std::uint64_t group = 0;
      for (std::size_t i = 0; i < packed_bytes(count, bits_); ++i)
        group |= std::to_integer<std::uint64_t>(*next++) << (8 * i);
      for (float& sum : values.subspan(at, count)) {
        const float value = values_[group & (values_.size() - 1)] * scale;
        sum = add ? sum + value : value;
        group >>= bits_;
      }
    }
  }
}

}  // namespace tutti::detail
