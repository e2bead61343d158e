// Vectorized versions of IntegerCode and Float8Code, with the same bits. Compiled once for each instruction
// set.
#if defined(TUTTI_COMPRESS_CODES_INL) == defined(HWY_TARGET_TOGGLE)
#ifdef TUTTI_COMPRESS_CODES_INL
#undef TUTTI_COMPRESS_CODES_INL
#else
#define TUTTI_COMPRESS_CODES_INL
#endif

#include <hwy/highway.h>

#include <array>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <cstring>

#include "codecs/arithmetic/block.hpp"

HWY_BEFORE_NAMESPACE();

namespace tutti::codecs::HWY_NAMESPACE {
namespace hn = hwy::HWY_NAMESPACE;

using Floats = hn::ScalableTag<float>;
using Words = hn::RebindToUnsigned<Floats>;
using Signed = hn::RebindToSigned<Floats>;
using F = hn::Vec<Floats>;
using W = hn::Vec<Words>;

HWY_INLINE F float_of_word(W bits) {
  return hn::BitCast(Floats(), bits);
}

HWY_INLINE W word_of_float(F value) {
  return hn::BitCast(Words(), value);
}

/// An integer as a float, and the bits of that float plus rounding_magic.
struct Whole {
  F value;
  W bits;
};

/// Rounds as round_to_nearest() does.
struct Nearest {
  static constexpr bool draws = false;

  HWY_INLINE Whole whole(F x, const std::uint32_t* /*draws*/) const {
    const F magic = hn::Set(Floats(), rounding_magic);
    const F sum = hn::Add(x, magic);
    return {hn::Sub(sum, magic), word_of_float(sum)};
  }

  HWY_INLINE F limit(F x, float /*max_value*/) const { return x; }
};

/// Rounds to nearest after limiting the value to the range of codes.
struct NearestLimited : Nearest {
  HWY_INLINE F limit(F x, float max_value) const {
    return hn::Max(hn::Min(x, hn::Set(Floats(), max_value)), hn::Set(Floats(), -max_value));
  }
};

/// Rounds as round_stochastically() does.
struct Stochastic {
  static constexpr bool draws = true;

  HWY_INLINE Whole whole(F x, const std::uint32_t* some) const {
    const Floats d;
    const W draw = hn::ShiftRight<8>(hn::LoadU(Words(), some));
    const F unit = hn::Mul(hn::ConvertTo(d, hn::BitCast(Signed(), draw)), hn::Set(d, 0x1p-24F));
    const F below = hn::Floor(x);
    const F value = hn::Add(below, hn::IfThenElseZero(hn::Lt(unit, hn::Sub(x, below)), hn::Set(d, 1.0F)));
    return {value, word_of_float(hn::Add(value, hn::Set(d, rounding_magic)))};
  }

  HWY_INLINE F limit(F x, float max_value) const {
    return hn::Max(hn::Min(x, hn::Set(Floats(), max_value)), hn::Set(Floats(), -max_value));
  }
};

/// A vector of codes, and the scaled values that they stand for. Each code is in the lowest byte of a lane;
/// the other bytes are unspecified.
struct Coded {
  W codes;
  F values;
};

/// Vectorized IntegerCode.
struct WholeLanes {
  template <class Rounding>
  static HWY_INLINE Coded encode(F scaled, float largest, const Rounding& rounding,
                                 const std::uint32_t* some) {
    const Whole whole = rounding.whole(rounding.limit(scaled, largest), some);
    return {whole.bits, whole.value};
  }

  static HWY_INLINE F decode(const std::uint8_t* codes) {
    const hn::Rebind<std::int8_t, Floats> bytes;
    return hn::ConvertTo(
        Floats(), hn::PromoteTo(Signed(), hn::LoadU(bytes, reinterpret_cast<const std::int8_t*>(codes))));
  }
};

/// Vectorized Float8Code.
struct Float8Lanes {
  /// Rounds to nearest with one addition. `magic` is 2^20 times Float8Code::Parts::power, so the unit in its
  /// last place is an eighth of that power. The lowest byte of the sum therefore counts eighths, and a shift
  /// by 20 adds the exponent. `bias` converts that exponent to the one of fp8; it is even, so ties round to
  /// even.
  template <std::same_as<Nearest> Rounding>
  static HWY_INLINE Coded encode(F scaled, float /*largest*/, const Rounding& /*rounding*/,
                                 const std::uint32_t* /*some*/) {
    const Words w;
    constexpr std::uint32_t bias = 0U - 968U - (20U << 3U);
    const F magnitude = hn::Abs(scaled);
    const W power =
        hn::And(word_of_float(hn::Max(magnitude, hn::Set(Floats(), 0x1p-6F))), hn::Set(w, infinity_bits));
    const F magic = float_of_word(hn::Add(power, hn::Set(w, 20U << 23U | bias % 256)));
    const F sum = hn::Add(magnitude, magic);
    const W code = hn::Add(word_of_float(sum), hn::ShiftRight<20>(word_of_float(sum)));
    return {hn::OrAnd(code, hn::ShiftRight<24>(word_of_float(scaled)), hn::Set(w, 0x80U)),
            hn::CopySignToAbs(hn::Sub(sum, magic), scaled)};
  }

  static HWY_INLINE Coded encode(F scaled, float largest, const Stochastic& rounding,
                                 const std::uint32_t* some) {
    const Floats d;
    const Words w;
    const W bits = word_of_float(rounding.limit(scaled, largest));
    const W sign = hn::AndNot(hn::Set(w, magnitude_bits), bits);
    const F magnitude = float_of_word(hn::And(bits, hn::Set(w, magnitude_bits)));
    const W power =
        hn::And(word_of_float(hn::Max(magnitude, hn::Set(d, 0x1p-6F))), hn::Set(w, infinity_bits));
    const F eighths = hn::Mul(magnitude, float_of_word(hn::Sub(hn::Set(w, 257U << 23U), power)));
    const Whole whole = rounding.whole(eighths, some);
    const W code =
        hn::Sub(hn::Add(hn::ShiftRight<20>(power), whole.bits), hn::Set(w, 968U + rounding_magic_bits));
    const W value = word_of_float(hn::Mul(whole.value, float_of_word(hn::Sub(power, hn::Set(w, 3U << 23U)))));
    return {hn::Or(code, hn::ShiftRight<24>(sign)), float_of_word(hn::Or(value, sign))};
  }

  static HWY_INLINE F decode(const std::uint8_t* codes) {
    const Floats d;
    const Words w;
    const hn::Rebind<std::uint8_t, Floats> bytes;
    const auto code = hn::PromoteTo(Signed(), hn::LoadU(bytes, codes));
    const auto magnitude = hn::And(code, hn::Set(Signed(), 0x7F));
    const F denormal = hn::Mul(hn::ConvertTo(d, magnitude), hn::Set(d, 0x1p-9F));
    const F normal = hn::BitCast(d, hn::Add(hn::ShiftLeft<20>(magnitude), hn::Set(Signed(), 120 << 23)));
    const auto tiny = hn::Lt(magnitude, hn::Set(Signed(), 8));
    const F positive = hn::IfThenElse(hn::RebindMask(d, tiny), denormal, normal);
    const W sign = hn::And(hn::ShiftLeft<24>(hn::BitCast(w, code)), hn::Set(w, ~magnitude_bits));
    const auto nan = hn::Eq(magnitude, hn::Set(Signed(), 0x7F));
    return hn::IfThenElse(hn::RebindMask(d, nan), hn::BitCast(d, hn::Set(w, quiet_nan_bits)),
                          float_of_word(hn::Or(word_of_float(positive), sign)));
  }
};

#if HWY_TARGET == HWY_SCALAR

struct Narrow {
  HWY_INLINE void store(W a, W b, W c, W d, std::uint8_t* to) const {
    to[0] = static_cast<std::uint8_t>(hn::GetLane(a));
    to[1] = static_cast<std::uint8_t>(hn::GetLane(b));
    to[2] = static_cast<std::uint8_t>(hn::GetLane(c));
    to[3] = static_cast<std::uint8_t>(hn::GetLane(d));
  }
};

inline void pack_codes(const std::uint8_t* HWY_RESTRICT codes, std::size_t count,
                       std::uint8_t* HWY_RESTRICT to) {
  for (std::size_t i = 0; i < count; i += 2) to[i / 2] = pack_halves(codes[i], codes[i + 1]);
}

inline void unpack_codes(const std::uint8_t* HWY_RESTRICT packed, std::size_t count,
                         std::uint8_t* HWY_RESTRICT to) {
  for (std::size_t i = 0; i < count; ++i) to[i] = unpack_half(packed[i / 2], i % 2 != 0);
}

inline void pack_fours(const std::uint8_t* HWY_RESTRICT codes, std::size_t count,
                       std::uint8_t* HWY_RESTRICT to) {
  for (std::size_t i = 0; i < count; i += 4)
    to[i / 4] = pack_quarters(codes[i], codes[i + 1], codes[i + 2], codes[i + 3]);
}

inline void unpack_fours(const std::uint8_t* HWY_RESTRICT packed, std::size_t count,
                         std::uint8_t* HWY_RESTRICT to) {
  for (std::size_t i = 0; i < count; ++i) to[i] = unpack_quarter(packed[i / 4], i % 4);
}

#else

/// Returns the order of 32-bit words that Narrow needs.
constexpr auto narrowing_order() {
  constexpr std::size_t lanes = hn::MaxLanes(Words());
  std::array<std::int32_t, lanes> from{};
  for (std::size_t i = 0; i < lanes; ++i)
    from[i] = static_cast<std::int32_t>(i % (lanes / 4) * 4 + i / (lanes / 4));
  return from;
}

alignas(64) inline constexpr auto narrowing = narrowing_order();

/// Stores the codes of four vectors as bytes, in the order of their elements.
///
/// First the vectors are combined, so that byte i of word j is lane j of vector i. Then bytes are transposed
/// within 16 bytes, and words across the vector.
class Narrow {
 public:
  HWY_INLINE Narrow() : order_(hn::IndicesFromVec(Signed(), hn::Load(Signed(), narrowing.data()))) {}

  HWY_INLINE void store(W a, W b, W c, W d, std::uint8_t* to) const {
    const hn::Repartition<std::uint8_t, Words> bytes;
    alignas(16) static constexpr std::uint8_t transposed[16] = {0, 4, 8,  12, 1, 5, 9,  13,
                                                                2, 6, 10, 14, 3, 7, 11, 15};
    const hn::Repartition<std::uint16_t, Words> halves;
    const auto pair = [&](W odd, W even) HWY_ATTR {
      return hn::BitCast(halves,
                         hn::OddEven(hn::BitCast(bytes, hn::ShiftLeft<8>(odd)), hn::BitCast(bytes, even)));
    };
    const auto words =
        hn::OddEven(hn::BitCast(halves, hn::ShiftLeft<16>(hn::BitCast(Words(), pair(d, c)))), pair(b, a));
    const auto blocks = hn::TableLookupBytes(hn::BitCast(bytes, words), hn::LoadDup128(bytes, transposed));
    const auto ordered = hn::TableLookupLanes(hn::BitCast(Signed(), blocks), order_);
    hn::StoreU(hn::BitCast(bytes, ordered), bytes, to);
  }

 private:
  decltype(hn::IndicesFromVec(Signed(), hn::Vec<Signed>())) order_;
};

/// Packs two codes into each byte. `count` is a multiple of 64.
inline HWY_ATTR void pack_codes(const std::uint8_t* HWY_RESTRICT codes, std::size_t count,
                                std::uint8_t* HWY_RESTRICT to) {
  const hn::ScalableTag<std::uint16_t> pairs;
  const hn::Rebind<std::uint8_t, decltype(pairs)> bytes;
  const hn::Repartition<std::uint8_t, decltype(pairs)> whole;
  const hn::RebindToSigned<decltype(pairs)> narrowed;
  const std::size_t step = 2 * hn::Lanes(pairs);
  for (std::size_t i = 0; i < count; i += step) {
    const auto two = hn::BitCast(pairs, hn::LoadU(whole, codes + i));
    const auto low = hn::And(two, hn::Set(pairs, 0x000FU));
    const auto high = hn::And(hn::ShiftRight<4>(two), hn::Set(pairs, 0x00F0U));
    hn::StoreU(hn::DemoteTo(bytes, hn::BitCast(narrowed, hn::Or(low, high))), bytes, to + i / 2);
  }
}

/// The inverse of the function above.
inline HWY_ATTR void unpack_codes(const std::uint8_t* HWY_RESTRICT packed, std::size_t count,
                                  std::uint8_t* HWY_RESTRICT to) {
  const hn::ScalableTag<std::uint16_t> pairs;
  const hn::Rebind<std::uint8_t, decltype(pairs)> bytes;
  const hn::Repartition<std::uint8_t, decltype(pairs)> whole;
  const std::size_t step = 2 * hn::Lanes(pairs);
  const auto eight = hn::Set(whole, std::uint8_t{8});
  for (std::size_t i = 0; i < count; i += step) {
    const auto two = hn::PromoteTo(pairs, hn::LoadU(bytes, packed + i / 2));
    const auto halves = hn::And(hn::Or(two, hn::ShiftLeft<4>(two)), hn::Set(pairs, 0x0F0FU));
    hn::StoreU(hn::Sub(hn::Xor(hn::BitCast(whole, halves), eight), eight), whole, to + i);
  }
}

/// Packs four codes into each byte. `count` is a multiple of 64.
inline HWY_ATTR void pack_fours(const std::uint8_t* HWY_RESTRICT codes, std::size_t count,
                                std::uint8_t* HWY_RESTRICT to) {
  const Words words;
  const hn::Rebind<std::uint8_t, Words> bytes;
  const hn::Repartition<std::uint8_t, Words> whole;
  const std::size_t step = 4 * hn::Lanes(words);
  for (std::size_t i = 0; i < count; i += step) {
    const W four = hn::And(hn::BitCast(words, hn::LoadU(whole, codes + i)), hn::Set(words, 0x03030303U));
    // The multiplication moves the four fields next to each other in the highest byte; none of the sums
    // carries.
    const W packed = hn::ShiftRight<24>(hn::Mul(four, hn::Set(words, 0x01041040U)));
    hn::StoreU(hn::DemoteTo(bytes, hn::BitCast(Signed(), packed)), bytes, to + i / 4);
  }
}

/// The inverse of the function above.
inline HWY_ATTR void unpack_fours(const std::uint8_t* HWY_RESTRICT packed, std::size_t count,
                                  std::uint8_t* HWY_RESTRICT to) {
  const Words words;
  const hn::Rebind<std::uint8_t, Words> bytes;
  const hn::Repartition<std::uint8_t, Words> whole;
  const std::size_t step = 4 * hn::Lanes(words);
  const auto two = hn::Set(whole, std::uint8_t{2});
  for (std::size_t i = 0; i < count; i += step) {
    const W four = hn::PromoteTo(words, hn::LoadU(bytes, packed + i / 4));
    const W spread = hn::Or(hn::Or(four, hn::ShiftLeft<6>(four)),
                            hn::Or(hn::ShiftLeft<12>(four), hn::ShiftLeft<18>(four)));
    const auto quarters = hn::BitCast(whole, hn::And(spread, hn::Set(words, 0x03030303U)));
    hn::StoreU(hn::Sub(hn::Xor(quarters, two), two), whole, to + i);
  }
}

#endif

// ---- Signs of floats as bits: element i is bit i mod 8 of byte i / 8

#if HWY_TARGET == HWY_SCALAR

HWY_INLINE std::uint32_t signs_of(F value) {
  return hn::GetLane(word_of_float(value)) >> 31U;
}

#else

/// Returns the signs of one vector in the lowest bits.
HWY_INLINE std::uint32_t signs_of(F value) {
  const Floats d;
  std::uint8_t bits[8] = {};
  hn::StoreMaskBits(d, hn::MaskFromVec(hn::BitCast(d, hn::BroadcastSignBit(hn::BitCast(Signed(), value)))),
                    bits);
  std::uint32_t signs = 0;
  std::memcpy(&signs, bits, sizeof signs);
  return signs;
}

#endif

/// Writes the signs of `count` values, a multiple of 64, as bits. at(i) returns the vector at element i.
template <class At>
HWY_INLINE void store_signs(std::size_t count, std::uint8_t* HWY_RESTRICT to, const At& at) {
  constexpr std::size_t lanes = hn::MaxLanes(Floats());
  for (std::size_t i = 0; i < count; i += 32) {
    std::uint32_t word = 0;
    for (std::size_t j = 0; j < 32; j += lanes) word |= signs_of(at(i + j)) << j;
    std::memcpy(to + i / 8, &word, sizeof word);
  }
}

/// Returns the words 1, 2, 4, …: the bit that each lane tests.
constexpr auto lane_bits_in_order() {
  std::array<std::uint32_t, hn::MaxLanes(Words())> bits{};
  for (std::size_t i = 0; i < bits.size(); ++i) bits[i] = 1U << i;
  return bits;
}

alignas(64) inline constexpr auto lane_bits = lane_bits_in_order();

/// Reads the signs that store_signs() wrote. to(i, negative) receives a mask of the negative lanes for the
/// vector at element i.
template <class To>
HWY_INLINE void load_signs(std::size_t count, const std::uint8_t* HWY_RESTRICT from, const To& to) {
  constexpr std::size_t lanes = hn::MaxLanes(Floats());
  const Words w;
  const W bits = hn::Load(w, lane_bits.data());
  for (std::size_t i = 0; i < count; i += 32) {
    std::uint32_t word = 0;
    std::memcpy(&word, from + i / 8, sizeof word);
    for (std::size_t j = 0; j < 32; j += lanes)
      to(i + j, hn::RebindMask(Floats(), hn::TestBit(hn::Set(w, word >> j), bits)));
  }
}

}  // namespace tutti::codecs::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#endif
