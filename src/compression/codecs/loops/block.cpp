#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "codecs/loops/block.cpp"
#include "simd/loops/targets.hpp"
// Compiles this file for every instruction set.
#include "hwy/foreach_target.h"
// Highway requires this include after foreach_target.h.
#include <hwy/highway.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>

#include "codecs/arithmetic/block.hpp"
#include "codecs/loops/block.hpp"
#include "codecs/loops/codes-inl.hpp"
#include "codecs/loops/philox-inl.hpp"
#include "codecs/loops/scales-inl.hpp"

HWY_BEFORE_NAMESPACE();

namespace tutti::codecs::HWY_NAMESPACE {

/// Loops process four vectors at a time; 64 values are a multiple of that on every supported instruction set.
inline constexpr std::size_t grain = 64;
static_assert(grain % (4 * hn::MaxLanes(Floats())) == 0);

template <int bits>
constexpr std::size_t payload_bytes(std::size_t count) {
  return (count * bits + 7) / 8;
}

/// Buffers for the block that is being encoded. If the last block of a message is not a multiple of 64 values
/// long, it is copied here and padded with zeros.
struct Scratch {
  alignas(64) float values[max_block_size];
  alignas(64) float last[max_block_size];
  alignas(64) float last_residual[max_block_size];
  alignas(64) std::uint8_t codes[max_block_size];
  alignas(64) std::uint8_t last_payload[max_block_size];
  alignas(64) std::uint32_t draws[max_block_size + 4 + draws_slack];
};

/// Starts loading the `count` values that are 4 KiB after `values`. The second pass over a block reads only
/// from the cache, so the memory would be idle meanwhile. Addresses beyond the input are harmless.
HWY_INLINE void prefetch_later_values(const float* values, std::size_t count) {
  constexpr std::size_t distance = 4096;
  constexpr std::size_t cache_line = 64;
  const std::uintptr_t later = reinterpret_cast<std::uintptr_t>(values) + distance;
  for (std::size_t at = 0; at < count * sizeof(float); at += cache_line)
    // GCC 12 cannot compile hwy::Prefetch without optimization, if there is a precompiled header.
    __builtin_prefetch(reinterpret_cast<const std::byte*>(later + at));
}

/// Encodes one block, whose length is a multiple of 64, and returns its scale. `codes` receives a byte for
/// each value. `draws` is only read for stochastic rounding.
template <class Lanes, class Rounding, bool feedback>
HWY_INLINE float encode_block(const Values<feedback>& values, const BlockScale block, float largest,
                              std::uint8_t* HWY_RESTRICT codes, const std::uint32_t* HWY_RESTRICT draws,
                              float* HWY_RESTRICT residual) {
  const Floats d;
  const std::size_t lanes = hn::Lanes(d);
  if (is_nan_scale(block.scale)) {
    std::memset(codes, 0, values.padded);
    return block.scale;
  }
  const float* HWY_RESTRICT from = values.again();
  const F reciprocal = hn::Set(d, block.reciprocal);
  const F scale = hn::Set(d, block.scale);
  const Rounding rounding;
  const Narrow narrow;
  const auto at = [&](std::size_t i) HWY_ATTR {
    const F value = hn::LoadU(d, from + i);
    const Coded coded = Lanes::encode(hn::Mul(value, reciprocal), largest, rounding, draws + i);
    if constexpr (feedback) hn::StoreU(hn::Sub(value, hn::Mul(coded.values, scale)), d, residual + i);
    return coded.codes;
  };
  for (std::size_t i = 0; i < values.padded; i += 4 * lanes) {
    prefetch_later_values(values.in + i, 4 * lanes);
    const W a = at(i);
    const W b = at(i + lanes);
    const W c = at(i + 2 * lanes);
    narrow.store(a, b, c, at(i + 3 * lanes), codes + i);
  }
  return block.scale;
}

/// The onebit version, for a block whose length is a multiple of 64.
template <bool feedback>
HWY_INLINE float encode_signs(const Values<feedback>& values, std::uint8_t* HWY_RESTRICT payload,
                              float* HWY_RESTRICT residual) {
  const Floats d;
  const float size = MeanScale().of(values).scale;
  if (is_nan_scale(size)) {
    std::memset(payload, 0, values.padded / 8);
    return size;
  }
  const float* HWY_RESTRICT from = values.again();
  const F scale = hn::Set(d, size);
  store_signs(values.padded, payload, [&](std::size_t i) HWY_ATTR {
    const F value = hn::LoadU(d, from + i);
    if constexpr (feedback) hn::StoreU(hn::Sub(value, hn::CopySign(scale, value)), d, residual + i);
    return value;
  });
  return size;
}

/// Encodes blocks in one format, with one rounding and one kind of scale, with or without feedback.
template <class Lanes, class Rounding, bool feedback, int bits, class Scale>
class Encoder {
 public:
  Encoder(const RandomKey& draws, float largest, const Scale& scale)
      : draws_(draws), largest_(largest), scale_(scale) {}

  HWY_ATTR void all(std::size_t block, std::uint64_t first, std::span<const float> in, float* residual,
                    std::byte* out) {
    auto* payload = reinterpret_cast<std::uint8_t*>(out) + block_scale_bytes(in.size(), block);
    std::byte* scales = out;
    std::size_t at = 0;
    if constexpr (bits > 1 && !Rounding::draws) {
      const std::size_t group = group_elements / block * block;
      for (; group > block && at + group <= in.size(); at += group) {
        float* const kept = feedback ? residual + at : nullptr;
        if (block == grain)  // a constant length lets the compiler remove the inner loops
          several(grain, group_elements, in.data() + at, kept, scales, payload);
        else
          several(block, group, in.data() + at, kept, scales, payload);
        scales += group / block * sizeof(float);
        payload += payload_bytes<bits>(group);
      }
    }
    for (; at < in.size(); at += block) {
      const std::size_t count = std::min(block, in.size() - at);
      float* kept = feedback ? residual + at : nullptr;
      const float scale = count % grain == 0 ? one(first + at, in.data() + at, kept, count, count, payload)
                                             : last(first + at, in.data() + at, kept, count, payload);
      std::memcpy(scales, &scale, sizeof scale);
      scales += sizeof scale;
      payload += payload_bytes<bits>(count);
    }
    std::fill(scales, out + block_scale_bytes(in.size(), block), std::byte{0});
  }

 private:
  static constexpr std::size_t group_elements = 1024;

  /// The codes of a block must wait for a horizontal maximum and two divisions. Those of several blocks
  /// overlap if all their scales are computed first.
  HWY_INLINE void several(std::size_t block, std::size_t count, const float* in, float* residual,
                          std::byte* scales, std::uint8_t* payload) {
    const auto values_at = [&](std::size_t at) {
      return Values<feedback>{in + at, feedback ? residual + at : nullptr, scratch_.values + at, block,
                              block};
    };
    BlockScale found[group_elements / grain];
    for (std::size_t at = 0, i = 0; at < count; at += block) found[i++] = scale_.of(values_at(at));
    std::uint8_t* const codes = bits == 8 ? payload : scratch_.codes;
    for (std::size_t at = 0, i = 0; at < count; at += block, ++i) {
      if constexpr (feedback) prefetch_later_values(residual + at, block);
      encode_block<Lanes, Rounding>(values_at(at), found[i], largest_, codes + at, scratch_.draws,
                                    feedback ? residual + at : nullptr);
      std::memcpy(scales + i * sizeof(float), &found[i].scale, sizeof(float));
    }
    if constexpr (bits == 4) pack_codes(codes, count, payload);
    if constexpr (bits == 2) pack_fours(codes, count, payload);
  }

  HWY_ATTR float one(std::uint64_t first, const float* in, float* residual, std::size_t padded,
                     std::size_t count, std::uint8_t* payload) {
    const Values<feedback> values{in, residual, scratch_.values, padded, count};
    if constexpr (bits == 1) {
      return encode_signs(values, payload, residual);
    } else {
      const std::size_t skipped = first % 4;
      if constexpr (Rounding::draws) fill_draws(draws_, first / 4, padded + skipped, scratch_.draws);
      std::uint8_t* codes = bits == 8 ? payload : scratch_.codes;
      const float scale = encode_block<Lanes, Rounding>(values, scale_.of(values), largest_, codes,
                                                        scratch_.draws + skipped, residual);
      if constexpr (bits == 4) pack_codes(codes, padded, payload);
      if constexpr (bits == 2) pack_fours(codes, padded, payload);
      return scale;
    }
  }

  HWY_ATTR float last(std::uint64_t first, const float* in, float* residual, std::size_t count,
                      std::uint8_t* payload) {
    const std::size_t padded = (count + grain - 1) / grain * grain;
    const auto copy = [&](const float* from, float* to) {
      std::memcpy(to, from, count * sizeof(float));
      std::memset(to + count, 0, (padded - count) * sizeof(float));
    };
    copy(in, scratch_.last);
    if constexpr (feedback) copy(residual, scratch_.last_residual);
    const float scale = one(first, scratch_.last, feedback ? scratch_.last_residual : nullptr, padded, count,
                            scratch_.last_payload);
    if constexpr (feedback) std::memcpy(residual, scratch_.last_residual, count * sizeof(float));
    std::memcpy(payload, scratch_.last_payload, payload_bytes<bits>(count));
    return scale;
  }

  const RandomKey& draws_;
  float largest_;
  Scale scale_;
  Scratch scratch_;
};

/// The arguments of encode_blocks().
struct Request {
  const BlockShape& shape;
  const RandomKey& draws;
  std::uint64_t first;
  std::span<const float> in;
  float* residual;
  std::byte* out;
};

template <class Lanes, class Rounding, int bits, class Scale>
HWY_ATTR void encode_rounded(const Request& asked, float largest, const Scale& scale) {
  const auto run = [&](auto&& encoder) {
    encoder.all(asked.shape.block, asked.first, asked.in, asked.residual, asked.out);
  };
  if (asked.residual != nullptr)
    run(Encoder<Lanes, Rounding, true, bits, Scale>(asked.draws, largest, scale));
  else
    run(Encoder<Lanes, Rounding, false, bits, Scale>(asked.draws, largest, scale));
}

/// Encodes a format whose scale is the largest magnitude.
template <class Lanes, int bits>
HWY_ATTR void encode_format(const Request& asked, float largest) {
  if (asked.shape.stochastic)
    encode_rounded<Lanes, Stochastic, bits>(asked, largest, LargestScale{largest});
  else
    encode_rounded<Lanes, Nearest, bits>(asked, largest, LargestScale{largest});
}

HWY_ATTR void encode_ternary(const Request& asked) {
  constexpr float largest = IntegerCode<1>::largest;
  if (asked.shape.stochastic)
    encode_rounded<WholeLanes, Stochastic, 2>(asked, largest, LargestScale{largest});
  else
    encode_rounded<WholeLanes, NearestLimited, 2>(asked, largest, TernaryScale());
}

HWY_ATTR void encode_blocks_here(const BlockShape& shape, const RandomKey& draws, std::uint64_t first,
                                 std::span<const float> in, float* residual, std::byte* out) {
  const Request asked{shape, draws, first, in, residual, out};
  switch (shape.format) {
    case BlockFormat::int8: return encode_format<WholeLanes, 8>(asked, IntegerCode<127>::largest);
    case BlockFormat::int4: return encode_format<WholeLanes, 4>(asked, IntegerCode<7>::largest);
    case BlockFormat::fp8: return encode_format<Float8Lanes, 8>(asked, Float8Code::largest);
    case BlockFormat::ternary: return encode_ternary(asked);
    case BlockFormat::onebit: return encode_rounded<WholeLanes, Nearest, 1>(asked, 1.0F, MeanScale());
    case BlockFormat::qsgd8:
      return encode_rounded<WholeLanes, Stochastic, 8>(asked, IntegerCode<127>::largest,
                                                       NormScale{IntegerCode<127>::largest});
    case BlockFormat::qsgd4:
      return encode_rounded<WholeLanes, Stochastic, 4>(asked, IntegerCode<7>::largest,
                                                       NormScale{IntegerCode<7>::largest});
  }
}

/// Decodes one block, whose length is a multiple of 64.
template <class Lanes, bool add>
HWY_INLINE void decode_block(const std::uint8_t* HWY_RESTRICT codes, float scale, std::size_t count,
                             float* HWY_RESTRICT out) {
  const Floats d;
  const F factor = hn::Set(d, scale);
  const std::size_t lanes = hn::Lanes(d);
  const auto at = [&](std::size_t i) HWY_ATTR {
    F value = hn::Mul(Lanes::decode(codes + i), factor);
    if constexpr (add) value = hn::Add(hn::LoadU(d, out + i), value);
    hn::StoreU(value, d, out + i);
  };
  for (std::size_t i = 0; i < count; i += 2 * lanes) {
    at(i);
    at(i + lanes);
  }
}

/// The onebit version, for a block whose length is a multiple of 64.
template <bool add>
HWY_INLINE void decode_signs(const std::uint8_t* HWY_RESTRICT payload, float scale, std::size_t count,
                             float* HWY_RESTRICT out) {
  const Floats d;
  const F plus = hn::Set(d, scale);
  const F minus = hn::Neg(plus);
  load_signs(count, payload, [&](std::size_t i, auto negative) HWY_ATTR {
    F value = hn::IfThenElse(negative, minus, plus);
    if constexpr (add) value = hn::Add(hn::LoadU(d, out + i), value);
    hn::StoreU(value, d, out + i);
  });
}

template <class Lanes, bool add, int bits>
HWY_ATTR void decode_format(std::size_t block, const std::byte* in, std::span<float> out) {
  alignas(64) std::uint8_t codes[max_block_size];
  alignas(64) std::uint8_t last[max_block_size];
  alignas(64) float values[max_block_size];
  const std::byte* scales = in;
  const auto* payload = reinterpret_cast<const std::uint8_t*>(in) + block_scale_bytes(out.size(), block);
  const auto one = [&](const std::uint8_t* from, float scale, float* to, std::size_t count) HWY_ATTR {
    if constexpr (bits == 1) {
      decode_signs<add>(from, scale, count, to);
    } else {
      if constexpr (bits == 4) unpack_codes(from, count, codes);
      if constexpr (bits == 2) unpack_fours(from, count, codes);
      decode_block<Lanes, add>(bits == 8 ? from : codes, scale, count, to);
    }
  };
  for (std::size_t at = 0; at < out.size(); at += block) {
    const std::size_t count = std::min(block, out.size() - at);
    const std::size_t bytes = payload_bytes<bits>(count);
    float* to = out.data() + at;
    float scale = 0;
    std::memcpy(&scale, scales, sizeof scale);
    if (is_nan_scale(scale)) {
      std::fill_n(to, count, float_of(quiet_nan_bits));
    } else if (count % grain == 0) {
      one(payload, scale, to, count);
    } else {
      const std::size_t padded = (count + grain - 1) / grain * grain;
      std::memset(last, 0, padded);
      std::memcpy(last, payload, bytes);
      std::memset(values, 0, padded * sizeof(float));
      if constexpr (add) std::memcpy(values, to, count * sizeof(float));
      one(last, scale, values, padded);
      std::memcpy(to, values, count * sizeof(float));
    }
    scales += sizeof scale;
    payload += bytes;
  }
}

HWY_ATTR void decode_blocks_here(const BlockShape& shape, const std::byte* in, std::span<float> out,
                                 bool add) {
  const auto run = [&]<class Lanes, int bits>() {
    if (add) return decode_format<Lanes, true, bits>(shape.block, in, out);
    decode_format<Lanes, false, bits>(shape.block, in, out);
  };
  if (shape.format == BlockFormat::fp8) return run.template operator()<Float8Lanes, 8>();
  switch (bits_in(shape.format)) {
    case 1: return run.template operator()<WholeLanes, 1>();
    case 2: return run.template operator()<WholeLanes, 2>();
    case 4: return run.template operator()<WholeLanes, 4>();
    default: return run.template operator()<WholeLanes, 8>();
  }
}

}  // namespace tutti::codecs::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#if HWY_ONCE

namespace tutti::codecs {

HWY_EXPORT(encode_blocks_here);
HWY_EXPORT(decode_blocks_here);

std::size_t BlockShape::bytes(std::size_t count) const {
  return block_scale_bytes(count, block) + (count * bits_in(format) + 7) / 8;
}

void encode_blocks(const BlockShape& shape, const RandomKey& draws, std::uint64_t first,
                   std::span<const float> in, float* residual, std::byte* out) {
  HWY_DYNAMIC_DISPATCH(encode_blocks_here)(shape, draws, first, in, residual, out);
}

void decode_blocks(const BlockShape& shape, const std::byte* in, std::span<float> out, bool add) {
  HWY_DYNAMIC_DISPATCH(decode_blocks_here)(shape, in, out, add);
}

}  // namespace tutti::codecs
#endif
