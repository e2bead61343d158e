#include "unit/core/conformance/reference.hpp"

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstring>
#include <functional>
#include <limits>
#include <map>
#include <mutex>
#include <optional>
#include <tuple>
#include <type_traits>

#include "base/canonical.hpp"
#include "base/random.hpp"
#include "collectives/communicator/state.hpp"
#include "support/difference.hpp"

namespace tutti::conformance {
namespace {

// Half types use the compiler's arithmetic and the definition of bf16, not the SIMD loops.
__extension__ using Native16 = _Float16;

float widen(float16 x) {
  return static_cast<float>(__builtin_bit_cast(Native16, x.bits));
}

float widen(bfloat16 x) {
  return std::bit_cast<float>(static_cast<std::uint32_t>(x.bits) << 16U);
}

template <class T>
T narrow(float x) {
  if constexpr (std::is_same_v<T, float16>) {
    return {std::bit_cast<std::uint16_t>(static_cast<Native16>(x))};
  } else {
    const auto bits = std::bit_cast<std::uint32_t>(x);
    return {static_cast<std::uint16_t>((bits + 0x7fffU + ((bits >> 16U) & 1U)) >> 16U)};
  }
}

__extension__ using Int128 = __int128;

template <class T>
constexpr bool is_half_type = std::is_same_v<T, float16> || std::is_same_v<T, bfloat16>;

/// An element type and its accumulator type.
template <class T>
struct Arithmetic {
  using Wide = std::conditional_t<is_half_type<T>, float, T>;
  using Total = std::conditional_t<std::is_integral_v<T>, Int128, Wide>;

  static Wide load(T x) {
    if constexpr (is_half_type<T>) {
      return widen(x);
    } else {
      return x;
    }
  }

  static T store(Wide x) {
    if constexpr (is_half_type<T>) {
      return narrow<T>(x);
    } else {
      return x;
    }
  }
};

template <class A>
A wrapping(Op op, A a, A b) {
  using U = std::make_unsigned_t<std::conditional_t<(sizeof(A) < 4), std::int64_t, A>>;
  const auto x = static_cast<U>(a);
  const auto y = static_cast<U>(b);
  if (op == Op::bit_and) return static_cast<A>(x & y);
  if (op == Op::bit_or) return static_cast<A>(x | y);
  if (op == Op::bit_xor) return static_cast<A>(x ^ y);
  return static_cast<A>(op == Op::product ? x * y : x + y);
}

template <class A>
A combine(Op op, A a, A b) {
  if (op == Op::min) return std::min(a, b);
  if (op == Op::max) return std::max(a, b);
  if constexpr (std::is_integral_v<A>) {
    return wrapping(op, a, b);
  } else {
    return op == Op::product ? a * b : a + b;
  }
}

template <class T>
T element(const Case& test, Rank rank, std::size_t index) {
  // One mixing step is used instead of a generator, because these numbers take most of the time of the tests.
  const std::uint64_t bits =
      base::mix(base::mix(test.seed * 0x10001 + static_cast<std::uint64_t>(rank)) + index);
  if constexpr (std::is_integral_v<T>) {
    return static_cast<T>(bits);
  } else {
    using Wide = typename Arithmetic<T>::Wide;
    double value = static_cast<double>(static_cast<std::int64_t>(bits)) * 0x1p-62;  // in [-2, 2)
    if (test.exact && test.op == Op::product) {
      constexpr double factors[] = {1, -1, 2, 0.5};
      value = factors[bits % 4];
    } else if (test.exact) {
      value = static_cast<double>(bits % 17) - 8;
    }
    return Arithmetic<T>::store(static_cast<Wide>(value));
  }
}

template <class Value, class Add>
auto sum_in(const Placement& placement, const Value& value, const Add& add) {
  const auto over = [&](const auto& list, const auto& sum_of) {
    return base::canonical_sum(
        static_cast<std::uint32_t>(list.size()), [&](std::uint32_t i) { return sum_of(list[i]); }, add);
  };
  return over(placement, [&](const auto& site) {
    return over(site, [&](const auto& node) { return over(node, value); });
  });
}

/// The sites, or else the nodes, each as a placement of its own.
std::vector<Placement> top_groups_of(const Placement& placement) {
  std::vector<Placement> groups;
  if (placement.size() > 1) {
    for (const auto& site : placement) groups.emplace_back(1, site);
  } else {
    for (const auto& node : placement.front()) groups.emplace_back(1, std::vector(1, node));
  }
  return groups;
}

bool are_equal(const std::vector<Placement>& groups, Rank ranks) {
  const auto one = [](Rank) { return 1; };
  return std::ranges::all_of(groups, [&](const Placement& group) {
    return sum_in(group, one, std::plus()) * std::ssize(groups) == ranks;
  });
}

/// The groups whose sums are rounded before the slowest link, as tutti/types.hpp says. Empty if none are.
std::vector<Placement> rounded_groups(const Case& test, Rank ranks, const Placement& placement) {
  std::vector<Placement> groups = top_groups_of(placement);
  if (groups.size() == 1 || std::ssize(groups) == ranks) return {};
  if (test.type == DType::bf16 && (test.op == Op::sum || test.op == Op::average)) return groups;
  if (test.type == DType::f16 && test.op == Op::average && are_equal(groups, ranks)) return groups;
  return {};
}

template <class T>
T reduced_element(const Case& test, Rank ranks, const Placement& placement,
                  const std::vector<Placement>& rounded, std::size_t index) {
  using A = Arithmetic<T>;
  const auto value = [&](Rank rank) {
    auto x = A::load(element<T>(test, rank, index));
    if constexpr (!std::is_integral_v<T>) {
      if (test.prescale != 1.0) x *= static_cast<typename A::Wide>(test.prescale);
    }
    return x;
  };
  const auto p = static_cast<std::uint32_t>(ranks);
  if constexpr (is_half_type<T>) {
    if (const auto groups = static_cast<std::uint32_t>(rounded.size()); groups > 0) {
      const std::uint32_t before = test.op == Op::average && are_equal(rounded, ranks) ? p / groups : 1;
      const std::uint32_t after = test.op == Op::average ? p / before : 1;
      const auto of_group = [&](std::uint32_t i) {
        return A::load(A::store(sum_in(rounded[i], value, std::plus()) / static_cast<float>(before)));
      };
      return A::store(base::canonical_sum(groups, of_group, std::plus()) / static_cast<float>(after));
    }
  }
  if (test.op == Op::average) {
    using Total = typename A::Total;
    const Total sum = sum_in(
        placement, [&](Rank r) { return static_cast<Total>(value(r)); },
        [](Total a, Total b) { return a + b; });
    return A::store(static_cast<typename A::Wide>(sum / static_cast<Total>(p)));
  }
  using Wide = typename A::Wide;
  return A::store(sum_in(placement, value, [&](Wide a, Wide b) { return combine(test.op, a, b); }));
}

/// Calls f with a value of the C++ type of `type`.
template <class F>
auto dispatch(DType type, const F& f) {
  switch (type) {
    case DType::f32: return f(float{});
    case DType::f64: return f(double{});
    case DType::f16: return f(float16{});
    case DType::bf16: return f(bfloat16{});
    case DType::i8: return f(std::int8_t{});
    case DType::u8: return f(std::uint8_t{});
    case DType::i32: return f(std::int32_t{});
    case DType::u32: return f(std::uint32_t{});
    case DType::i64: return f(std::int64_t{});
    case DType::u64: return f(std::uint64_t{});
  }
  return f(float{});
}

template <class T>
std::vector<std::byte> bytes_of(const std::vector<T>& values) {
  std::vector<std::byte> bytes(values.size() * sizeof(T));
  if (!values.empty()) std::memcpy(bytes.data(), values.data(), bytes.size());
  return bytes;
}

template <class T>
double unit_roundoff() {
  if constexpr (std::is_same_v<T, float16>) {
    return 0x1p-11;
  } else if constexpr (std::is_same_v<T, bfloat16>) {
    return 0x1p-8;
  } else if constexpr (std::is_integral_v<T>) {
    return 0;
  } else {
    return static_cast<double>(std::numeric_limits<T>::epsilon()) / 2;
  }
}

}  // namespace

std::vector<std::byte> contribution(const Case& test, Rank rank, std::size_t count) {
  return dispatch(test.type, [&](auto kind) {
    using T = decltype(kind);
    std::vector<T> values(count);
    for (std::size_t i = 0; i < count; ++i) values[i] = element<T>(test, rank, i);
    return bytes_of(values);
  });
}

Placement placement_of(Communicator& world, const Case& test) {
  if (test.canonical_order || schedule::find(test.collective, test.algorithm) != nullptr) return {};
  const collectives::Topology& topology = collectives::state_of(world).topology();
  std::map<Rank, std::map<Rank, std::vector<Rank>>> sites;
  for (Rank rank = 0; rank < world.size(); ++rank)
    sites[topology.sites > 1 ? topology.top_group_of(rank) : 0][world.node_of(rank)].push_back(rank);
  Placement placement;
  for (const auto& [site, nodes] : sites) {
    placement.emplace_back();
    for (const auto& [node, ranks] : nodes) placement.back().push_back(ranks);
  }
  return placement;
}

std::vector<std::byte> reduced(const Case& test, Rank ranks, std::size_t count, const Placement& placement) {
  if (placement.empty())
    return reduced(test, ranks, count, Placement(1, std::vector(1, collectives::all_ranks(ranks))));
  // Cache the last result, because all in-process ranks ask for the same one.
  const std::tuple key{test.seed, test.type, test.op, test.exact, test.prescale, ranks, count, placement};
  static std::mutex mutex;
  static std::optional<std::remove_const_t<decltype(key)>> last_key;
  static std::vector<std::byte> last_result;
  const std::scoped_lock lock(mutex);
  if (key == last_key) return last_result;
  const std::vector<Placement> rounded = rounded_groups(test, ranks, placement);
  last_result = dispatch(test.type, [&](auto kind) {
    using T = decltype(kind);
    std::vector<T> values(count);
    for (std::size_t i = 0; i < count; ++i)
      values[i] = reduced_element<T>(test, ranks, placement, rounded, i);
    return bytes_of(values);
  });
  last_key = key;
  return last_result;
}

template <class T>
constexpr double smallest() {
  if constexpr (std::is_same_v<T, float16>) {
    return 0x1p-24;
  } else if constexpr (std::is_same_v<T, bfloat16>) {
    return 0x1p-133;
  } else {
    return static_cast<double>(std::numeric_limits<T>::denorm_min());
  }
}

double order_error(const Case& test, Rank ranks, std::size_t first, std::size_t count, const std::byte* found,
                   const std::byte* expected) {
  return dispatch(test.type, [&](auto kind) {
    using T = decltype(kind);
    double worst = 0;
    for (std::size_t i = 0; i < count; ++i) {
      T a;
      T b;
      std::memcpy(&a, found + i * sizeof(T), sizeof(T));
      std::memcpy(&b, expected + i * sizeof(T), sizeof(T));
      const auto x = static_cast<double>(Arithmetic<T>::load(a));
      const auto y = static_cast<double>(Arithmetic<T>::load(b));
      if (x == y) continue;
      double scale = test.op == Op::product ? std::abs(y) : 0;
      for (Rank r = 0; r < ranks && test.op != Op::product; ++r) {
        scale += std::abs(static_cast<double>(Arithmetic<T>::load(element<T>(test, r, first + i))) *
                          test.prescale);
      }
      // Partial sums of half types are wide, and each result is rounded once, unless NCCL is named.
      const double wide = is_half_type<T> && test.algorithm != "nccl" ? 0x1p-24 : unit_roundoff<T>();
      // Close to zero, the spacing of floating-point numbers is constant instead of proportional
      // to their size.
      const double allowed = 2 * (wide * ranks * scale + unit_roundoff<T>() * std::abs(y)) + smallest<T>();
      worst = std::max(worst, scaled_difference(x, y, allowed));
    }
    return worst;
  });
}

CustomOp custom_op_of(const Case& test) {
  return dispatch(test.type, [&](auto kind) {
    using T = typename Arithmetic<decltype(kind)>::Wide;
    return custom_op<T>([op = test.op](T a, T b) { return combine(op, a, b); }, true);
  });
}

std::vector<std::size_t> uneven_counts(const Case& test, Rank ranks) {
  base::Random random(test.seed, 99);
  std::vector<std::size_t> counts;
  for (Rank r = 0; r < ranks; ++r)
    counts.push_back(random.below(4) == 0 ? 0 : random.below(2 * test.count + 1));
  counts[test.seed % counts.size()] = test.count;  // so that cases with different counts always differ
  return counts;
}

}  // namespace tutti::conformance
