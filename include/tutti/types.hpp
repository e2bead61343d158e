#pragma once

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <string_view>
#include <type_traits>

#include "tutti/export.hpp"

/// Ranks, element types and reductions. Collectives deduce the element type from a C++ type:
/// `std::vector<float>` is DType::f32. Programs that know it only at run time pass a View with a DType.
namespace tutti {

/// Index of a process in a communicator, from 0 to size − 1, as in MPI.
using Rank = std::int32_t;

/// Payload of the messages that a rank has sent. Headers and control messages do not count, and collectives
/// in shared memory send no messages.
struct Traffic {
  std::uint64_t messages = 0;
  std::uint64_t bytes = 0;
};

/// Element types of collectives: f is floating, i signed, u unsigned; the number is the size in bits. f16 is
/// IEEE binary16; bf16 is the upper half of an IEEE binary32.
enum class DType : std::uint8_t { f32, f64, f16, bf16, i8, u8, i32, u32, i64, u64 };
inline constexpr std::size_t dtype_count = 10;  ///< number of DType enumerators

/// Reductions, like MPI_Op; applied to each element.
///
/// - `sum` and `product` of integers wrap on overflow. For f16 and bf16, they are accumulated in fp32 and
///   rounded at the end. Order::levels explains when a partial sum is rounded too.
/// - `average` is the sum divided by the number of ranks, before the final rounding. If nodes or sites of
///   equal size round their partial sums, each sends its own average instead.
/// - The `average` of integers is rounded toward zero. Their sum has twice as many bits as the type, and at
///   least 64, so it does not overflow.
/// - `min` and `max` order −0 below +0. They return NaN if any operand is NaN.
/// - `bit_and`, `bit_or` and `bit_xor` take only integers; other types give InvalidArgument.
///
/// For any other reduction, see CustomOp.
enum class Op : std::uint8_t { sum, average, min, max, product, bit_and, bit_or, bit_xor };
inline constexpr std::size_t op_count = 8;  ///< number of Op enumerators

/// The reduction order, in which the contributions of the ranks are added. The rounding of a floating-point
/// sum depends on this order.
///
/// `levels` and `canonical` are deterministic: a sum does not depend on the message size, on timing, or on
/// the algorithm that tutti selects. An algorithm that you name, such as "ring", may use another order.
///
/// In a job without sites (see TUTTI_SITE), the two orders give bit-identical results on a single node, and
/// with one rank per node. They also do so if every node has 2^k consecutive ranks, for the same k, unless
/// a codec or a 16-bit type is used.
enum class Order : std::uint8_t {
  /// A fixed binary tree within each node, then over the nodes of each site, and then over the sites. Each
  /// value crosses the slowest links once, and codecs compress only on those links. The result depends on
  /// which ranks share a node and a site.
  ///
  /// To send only two bytes per element over the slowest links, each site rounds its partial sum of bf16
  /// values. In a job without sites, each node does. For an average over sites or nodes of equal size, each
  /// one rounds its own average instead, for both bf16 and fp16. Order::any rounds in the same way. There is
  /// no such rounding if each site or node has a single rank.
  levels,
  /// One fixed binary tree over all ranks, so the result does not depend on their placement on nodes and
  /// sites. Codecs compress the gradient of each rank. If a node has several ranks, this order can send
  /// several times as many bytes over the node's link.
  canonical,
  any  ///< the fastest order; results may differ in the last bits
};

/// The bit pattern of an IEEE binary16 number. It has no arithmetic: convert it with your own code.
struct float16 {
  std::uint16_t bits = 0;
  friend bool operator==(float16, float16) = default;
};

/// The bit pattern of a bfloat16 number: the upper 16 bits of an IEEE binary32. It has no arithmetic.
struct bfloat16 {
  std::uint16_t bits = 0;
  friend bool operator==(bfloat16, bfloat16) = default;
};

namespace detail {
/// The type of partial sums of 64-bit averages. It has no enumerator, because collectives do not accept it.
inline constexpr DType i128{dtype_count};
}  // namespace detail

/// Size of one element in bytes.
constexpr std::size_t size_of(DType type) noexcept {
  switch (type) {
    case DType::i8:
    case DType::u8: return 1;
    case DType::f16:
    case DType::bf16: return 2;
    case DType::f32:
    case DType::i32:
    case DType::u32: return 4;
    case DType::f64:
    case DType::i64:
    case DType::u64: return 8;
  }
  return type == detail::i128 ? 16 : 0;
}

/// True for f32, f64, f16 and bf16.
constexpr bool is_floating(DType type) noexcept {
  return type == DType::f32 || type == DType::f64 || type == DType::f16 || type == DType::bf16;
}

/// True for signed integers. False for unsigned integers and for floating-point types.
constexpr bool is_signed_integer(DType type) noexcept {
  return type == DType::i8 || type == DType::i32 || type == DType::i64;
}

/// True for the two 16-bit floating-point types.
constexpr bool is_half(DType type) noexcept {
  return type == DType::f16 || type == DType::bf16;
}

/// True for the reductions that take only integers.
constexpr bool is_bitwise(Op op) noexcept {
  return op == Op::bit_and || op == Op::bit_or || op == Op::bit_xor;
}

/// The name of an element type, as the enumerator is spelled: "f32", "bf16", "i64".
TUTTI_API std::string_view name_of(DType type) noexcept;
/// The name of a reduction, as the enumerator is spelled: "sum", "average".
TUTTI_API std::string_view name_of(Op op) noexcept;
/// Returns "levels", "canonical" or "any".
TUTTI_API std::string_view name_of(Order order) noexcept;
/// Parses an order. Accepts the names from name_of(). Otherwise throws an InvalidArgument that lists them.
TUTTI_API Order order_from(std::string_view name);
/// Parses an element type. Accepts the names from name_of() and common aliases such as "float", "fp16",
/// "bfloat16" and "int8". Otherwise throws an InvalidArgument that lists the valid names.
TUTTI_API DType dtype_from(std::string_view name);
/// Parses a reduction. Accepts the names from name_of(), "avg" and "prod". Otherwise throws an
/// InvalidArgument that lists the valid names.
TUTTI_API Op op_from(std::string_view name);

namespace detail {
template <class T>
constexpr bool always_false = false;

template <class T>
constexpr bool has_dtype = std::is_same_v<T, float> || std::is_same_v<T, double> ||
                           std::is_same_v<T, float16> || std::is_same_v<T, bfloat16>;
template <std::integral T>
inline constexpr bool has_dtype<T> =
    !std::is_same_v<T, bool> && (sizeof(T) == 1 || sizeof(T) == 4 || sizeof(T) == 8);

template <class T>
consteval DType dtype_of() {
  using U = std::remove_cv_t<T>;
  if constexpr (std::is_same_v<U, float>) {
    return DType::f32;
  } else if constexpr (std::is_same_v<U, double>) {
    return DType::f64;
  } else if constexpr (std::is_same_v<U, float16>) {
    return DType::f16;
  } else if constexpr (std::is_same_v<U, bfloat16>) {
    return DType::bf16;
  } else if constexpr (!has_dtype<U>) {
    static_assert(
        always_false<T>,
        "tutti: expected float, double, tutti::float16, tutti::bfloat16, or an integer of 8, 32 or 64 bits");
    return DType::u8;
  } else if constexpr (std::is_same_v<U, char> || std::is_same_v<U, wchar_t>) {
    // These are signed on x86 and unsigned on ARM, but all ranks of a job must name the same type.
    return sizeof(U) == 1 ? DType::i8 : DType::i32;
  } else if constexpr (sizeof(U) == 1) {
    return std::is_signed_v<U> ? DType::i8 : DType::u8;
  } else if constexpr (sizeof(U) == 4) {
    return std::is_signed_v<U> ? DType::i32 : DType::u32;
  } else {
    return std::is_signed_v<U> ? DType::i64 : DType::u64;
  }
}

/// The collective operations, by which the templates of Communicator name them to the library.
enum class Collective : std::uint8_t {
  allreduce,
  reduce_scatter,
  allgather,
  broadcast,
  reduce,
  alltoall,
  allgatherv,
  alltoallv,
  gather,
  scatter,
  reduce_scatterv
};
}  // namespace detail

/// The element type of a C++ type: `dtype_of<float>` is DType::f32. Types without one do not compile.
template <class T>
inline constexpr DType dtype_of = detail::dtype_of<T>();

}  // namespace tutti
