#include "gpu/ptx/arithmetic.hpp"

#include <algorithm>
#include <bit>
#include <cfenv>
#include <cmath>
#include <string_view>
#include <type_traits>
#include <utility>

#include "base/error.hpp"

namespace tutti::ptx {

namespace {

using Bits = std::uint64_t;

/// Makes an operation of a function that takes the bits of one to four operands, and returns those of the
/// result.
template <class Function>
Operation lanewise(Function function) {
  return [function](Lanes& result, const Sources& sources) {
    // With local copies, the compiler knows that writing the result changes neither, and vectorizes the loop.
    const Function compute = function;
    const auto [a, b, c, d] = sources;
    for (std::size_t lane = 0; lane < result.size(); ++lane) {
      if constexpr (std::is_invocable_v<Function, Bits>)
        result[lane] = compute((*a)[lane]);
      else if constexpr (std::is_invocable_v<Function, Bits, Bits>)
        result[lane] = compute((*a)[lane], (*b)[lane]);
      else if constexpr (std::is_invocable_v<Function, Bits, Bits, Bits>)
        result[lane] = compute((*a)[lane], (*b)[lane], (*c)[lane]);
      else
        result[lane] = compute((*a)[lane], (*b)[lane], (*c)[lane], (*d)[lane]);
    }
  };
}

[[noreturn]] void fail_unknown(const Mnemonic& mnemonic) {
  base::fail<SystemError>("the instruction {} is not implemented", mnemonic.name());
}

// Integers

std::int64_t signed_value(Type type, Bits bits) {
  return static_cast<std::int64_t>(type.extend(bits));
}

/// Maps signed and unsigned integers to unsigned ones of the same order.
Bits order_key(Type type, Bits bits) {
  return type.extend(bits) ^ (type.is_signed() ? Bits{1} << 63U : 0);
}

/// The manual leaves division by zero unspecified. It must not trap here, nor may the overflow of min / -1.
Bits quotient(Type type, Bits a, Bits b) {
  if (type.extend(b) == 0) return ~Bits{0};
  if (!type.is_signed()) return type.extend(a) / type.extend(b);
  return signed_value(type, b) == -1 ? -a : static_cast<Bits>(signed_value(type, a) / signed_value(type, b));
}

Bits high_product(Type type, Bits a, Bits b) {
  __extension__ using Wide = unsigned __int128;
  const auto widen = [type](Bits bits) {
    return type.is_signed() ? static_cast<Wide>(signed_value(type, bits)) : Wide{type.extend(bits)};
  };
  return static_cast<Bits>((widen(a) * widen(b)) >> type.bits);
}

Bits shift_left(Bits value, Bits count) {
  return static_cast<std::uint32_t>(count) >= 64 ? 0 : value << (count & 63U);
}

Bits shift_right(Type type, Bits value, Bits count) {
  const auto by = static_cast<std::uint32_t>(count);
  if (type.is_signed()) return static_cast<Bits>(signed_value(type, value) >> std::min(by, 63U));
  return by >= 64 ? 0 : type.extend(value) >> by;
}

Bits extract_field(Type type, Bits value, Bits position, Bits length) {
  const auto bits = static_cast<unsigned>(std::min<Bits>(length & 0xFFU, 64));
  return bits == 0 ? 0 : Type{type.kind, bits}.extend(shift_right(type, value, position & 0xFFU));
}

Bits insert_field(Bits field, Bits value, Bits position, Bits length) {
  const Bits mask = shift_left(shift_left(1, length & 0xFFU) - 1, position & 0xFFU);
  return (value & ~mask) | (shift_left(field, position & 0xFFU) & mask);
}

/// Each nibble of the selector picks one of the eight bytes of `high` and `low`. If its top bit is set, the
/// sign of that byte is replicated.
Bits permute_bytes(Bits low, Bits high, Bits selector) {
  const Bits bytes = (high << 32U) | (low & 0xFFFFFFFFU);
  Bits result = 0;
  for (unsigned i = 0; i < 4; ++i) {
    const Bits nibble = selector >> (4 * i);
    const Bits byte = (bytes >> (8 * (nibble & 7U))) & 0xFFU;
    result |= ((nibble & 8U) != 0 ? (byte >> 7U) * 0xFFU : byte) << (8 * i);
  }
  return result;
}

Operation decode_product(Mnemonic& mnemonic, Type type) {
  if (mnemonic.name() == "mul" && mnemonic.take("hi"))
    return lanewise([type](Bits a, Bits b) { return high_product(type, a, b); });
  // .lo and .wide differ only in how many bits of the result are read later.
  if (!mnemonic.take("wide")) mnemonic.require("lo");
  if (mnemonic.name() == "mul")
    return lanewise([type](Bits a, Bits b) { return type.extend(a) * type.extend(b); });
  return lanewise([type](Bits a, Bits b, Bits c) { return type.extend(a) * type.extend(b) + c; });
}

Operation decode_integer(Mnemonic& mnemonic, Type type) {
  const std::string& name = mnemonic.name();
  if (name == "add") return lanewise([](Bits a, Bits b) { return a + b; });
  if (name == "sub") return lanewise([](Bits a, Bits b) { return a - b; });
  if (name == "neg") return lanewise([](Bits a) { return -a; });
  if (name == "mul" || name == "mad") return decode_product(mnemonic, type);
  if (name == "div") return lanewise([type](Bits a, Bits b) { return quotient(type, a, b); });
  if (name == "rem") return lanewise([type](Bits a, Bits b) { return a - quotient(type, a, b) * b; });
  if (name == "min")
    return lanewise([type](Bits a, Bits b) { return order_key(type, a) < order_key(type, b) ? a : b; });
  if (name == "max")
    return lanewise([type](Bits a, Bits b) { return order_key(type, a) < order_key(type, b) ? b : a; });
  if (name == "and") return lanewise([](Bits a, Bits b) { return a & b; });
  if (name == "or") return lanewise([](Bits a, Bits b) { return a | b; });
  if (name == "xor") return lanewise([](Bits a, Bits b) { return a ^ b; });
  if (name == "not") return lanewise([](Bits a) { return ~a; });
  if (name == "shl") return lanewise([](Bits a, Bits b) { return shift_left(a, b); });
  if (name == "shr") return lanewise([type](Bits a, Bits b) { return shift_right(type, a, b); });
  if (name == "popc")
    return lanewise([type](Bits a) { return static_cast<Bits>(std::popcount(type.extend(a))); });
  if (name == "bfe") return lanewise([type](Bits a, Bits b, Bits c) { return extract_field(type, a, b, c); });
  if (name == "bfi") return lanewise(&insert_field);
  if (name == "prmt") return lanewise(&permute_bytes);
  fail_unknown(mnemonic);
}

// Floating-point numbers

template <class Float>
Float value_of(Bits bits) {
  if constexpr (std::is_same_v<Float, float>)
    return std::bit_cast<float>(static_cast<std::uint32_t>(bits));
  else
    return std::bit_cast<double>(bits);
}

Bits bits_of(float value) {
  return std::isnan(value) ? 0x7FFFFFFFU : std::bit_cast<std::uint32_t>(value);
}

Bits bits_of(double value) {
  return std::bit_cast<Bits>(value);
}

/// Like lanewise(), for a function of one to three floating-point numbers.
template <class Float, class Function>
Operation lanewise_float(Function function) {
  return lanewise([function](Bits a, Bits b, Bits c) {
    if constexpr (std::is_invocable_v<Function, Float>)
      return bits_of(function(value_of<Float>(a)));
    else if constexpr (std::is_invocable_v<Function, Float, Float>)
      return bits_of(function(value_of<Float>(a), value_of<Float>(b)));
    else
      return bits_of(function(value_of<Float>(a), value_of<Float>(b), value_of<Float>(c)));
  });
}

template <class Float>
Float flush_subnormal(Float value) {
  return std::fpclassify(value) == FP_SUBNORMAL ? std::copysign(Float{0}, value) : value;
}

template <class Float>
Float fma_rounded_down(Float a, Float b, Float c) {
  // The volatile variables keep the computation between the two changes of the rounding mode.
  std::fesetround(FE_DOWNWARD);
  const volatile Float factor = a;
  const volatile Float result = std::fma(factor, b, c);
  std::fesetround(FE_TONEAREST);
  return result;
}

template <class Float>
Operation decode_approximation(Mnemonic& mnemonic) {
  mnemonic.require("ftz");
  if (mnemonic.name() == "rcp")
    return lanewise_float<Float>([](Float a) { return flush_subnormal(1 / flush_subnormal(a)); });
  if (mnemonic.name() == "ex2")
    return lanewise_float<Float>([](Float a) { return flush_subnormal(std::exp2(a)); });
  fail_unknown(mnemonic);
}

template <class Float>
Operation decode_floating(Mnemonic& mnemonic) {
  const std::string& name = mnemonic.name();
  if (name == "neg") return lanewise_float<Float>([](Float a) { return -a; });
  if (name == "abs") return lanewise_float<Float>([](Float a) { return std::fabs(a); });
  if (name == "copysign") return lanewise_float<Float>([](Float a, Float b) { return std::copysign(b, a); });
  // As in C, a number wins against NaN. Unlike there, -0 is less than +0.
  if (name == "min")
    return lanewise_float<Float>([](Float a, Float b) {
      return a == b && std::signbit(a) ? a : a == b ? b : std::fmin(a, b);
    });
  if (name == "max")
    return lanewise_float<Float>([](Float a, Float b) {
      return a == b && std::signbit(a) ? b : a == b ? a : std::fmax(a, b);
    });
  if (mnemonic.take("approx")) return decode_approximation<Float>(mnemonic);
  if (name == "fma" && mnemonic.take("rm")) return lanewise_float<Float>(&fma_rounded_down<Float>);

  // Without an explicit rounding mode, ptxas may fuse a product and a sum, which would change their bits.
  mnemonic.require("rn");
  if (name == "add") return lanewise_float<Float>([](Float a, Float b) { return a + b; });
  if (name == "sub") return lanewise_float<Float>([](Float a, Float b) { return a - b; });
  if (name == "mul") return lanewise_float<Float>([](Float a, Float b) { return a * b; });
  if (name == "div") return lanewise_float<Float>([](Float a, Float b) { return a / b; });
  if (name == "rcp") return lanewise_float<Float>([](Float a) { return 1 / a; });
  if (name == "sqrt") return lanewise_float<Float>([](Float a) { return std::sqrt(a); });
  if (name == "fma")
    return lanewise_float<Float>([](Float a, Float b, Float c) { return std::fma(a, b, c); });
  fail_unknown(mnemonic);
}

/// Every fp32 value is exact as a double, so comparisons and conversions need only that type.
double widened(Type type, Bits bits) {
  return type.bits == 32 ? static_cast<double>(value_of<float>(bits)) : value_of<double>(bits);
}

// Comparisons

/// Two numbers are in exactly one of these relations. A comparison is the set of those for which it is true.
enum Relation : std::uint8_t { less = 1, equal = 2, greater = 4, unordered = 8 };

template <class Number>
Relation relation_of(Number a, Number b) {
  if (a < b) return less;
  if (a > b) return greater;
  return a == b ? equal : unordered;
}

unsigned take_comparison(Mnemonic& mnemonic) {
  if (mnemonic.take("num")) return less | equal | greater;
  if (mnemonic.take("nan")) return unordered;
  constexpr std::pair<std::string_view, unsigned> comparisons[] = {{"eq", equal},   {"ne", less | greater},
                                                                   {"lt", less},    {"le", less | equal},
                                                                   {"gt", greater}, {"ge", greater | equal}};
  for (const auto& [name, relations] : comparisons) {
    if (mnemonic.take(name)) return relations;
    if (mnemonic.take(std::string(name) + "u")) return relations | unordered;
  }
  throw SystemError("the comparison is not implemented");
}

Operation decode_comparison(Mnemonic& mnemonic, Type type) {
  const unsigned relations = take_comparison(mnemonic);
  if (type.is_floating()) {
    return lanewise([type, relations](Bits a, Bits b) {
      return (relation_of(widened(type, a), widened(type, b)) & relations) != 0;
    });
  }
  return lanewise([type, relations](Bits a, Bits b) {
    return (relation_of(order_key(type, a), order_key(type, b)) & relations) != 0;
  });
}

// Conversions

/// Rounds a number to the nearest one of a floating-point type.
template <class Number>
Bits rounded_to(Type type, Number value) {
  return type.bits == 32 ? bits_of(static_cast<float>(value)) : bits_of(static_cast<double>(value));
}

/// Rounds towards zero, and saturates at the limits of the integer type `to`.
Bits truncated_to(Type to, Type from, double value) {
  const Bits top_bit = Bits{1} << (to.bits - 1);
  if (std::isnan(value)) return from.bits == 64 || to.bits == 64 ? to.extend(top_bit) : 0;
  const double half_range = static_cast<double>(top_bit);
  if (!to.is_signed())
    return value >= 2 * half_range ? to.extend(~Bits{0}) : static_cast<Bits>(std::max(value, 0.0));
  if (value >= half_range) return top_bit - 1;
  return static_cast<Bits>(static_cast<std::int64_t>(std::max(value, -half_range)));
}

Operation decode_conversion(Mnemonic& mnemonic, Type to, Type from) {
  if (!from.is_floating() && !to.is_floating())
    return lanewise([to, from](Bits a) { return to.extend(from.extend(a)); });
  if (!to.is_floating()) {
    mnemonic.require("rzi");
    return lanewise([to, from](Bits a) { return truncated_to(to, from, widened(from, a)); });
  }
  if (!from.is_floating()) {
    mnemonic.require("rn");
    return lanewise([to, from](Bits a) {
      return from.is_signed() ? rounded_to(to, signed_value(from, a)) : rounded_to(to, from.extend(a));
    });
  }
  if (mnemonic.take("rmi"))
    return lanewise([to, from](Bits a) { return rounded_to(to, std::floor(widened(from, a))); });
  if (mnemonic.take("sat")) {
    return lanewise([to, from](Bits a) {
      const double value = widened(from, a);
      return rounded_to(to, value > 0 ? std::min(value, 1.0) : 0.0);  // NaN becomes 0
    });
  }
  if (to.bits < from.bits) mnemonic.require("rn");
  return lanewise([to, from](Bits a) { return rounded_to(to, widened(from, a)); });
}

}  // namespace

Operation decode_operation(Mnemonic& mnemonic, std::size_t operands) {
  const std::string& name = mnemonic.name();
  const Type type = mnemonic.type();
  if (name == "cvta") {
    // Global and generic addresses are both the host's addresses.
    mnemonic.take("to");
    mnemonic.require("global");
  }
  if ((name == "mov" || name == "cvta") && operands == 1) return lanewise([](Bits a) { return a; });
  if (name == "mov" && operands == 2) {
    const Type half{.bits = type.bits / 2};
    return lanewise([half](Bits low, Bits high) { return half.extend(low) | (high << half.bits); });
  }
  if (name == "selp") return lanewise([](Bits a, Bits b, Bits which) { return (which & 1U) != 0 ? a : b; });
  if (name == "setp") return decode_comparison(mnemonic, type);
  if (name == "cvt") return decode_conversion(mnemonic, type, mnemonic.type(1));
  if (!type.is_floating()) return decode_integer(mnemonic, type);
  return type.bits == 32 ? decode_floating<float>(mnemonic) : decode_floating<double>(mnemonic);
}

}  // namespace tutti::ptx
