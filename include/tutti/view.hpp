#pragma once

#include <array>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <iterator>
#include <memory>
#include <span>
#include <type_traits>
#include <utility>

#include "tutti/custom_op.hpp"
#include "tutti/error.hpp"
#include "tutti/types.hpp"

/// The buffer types that collectives and messages accept. Buffers are used directly and never resized.
///
///     world.allreduce(vector, op);                         // any contiguous range: array, span, Buffer, …
///     world.allreduce(loss, op);                           // a single value
///     world.allreduce(matrix.col(2), op);                  // a dense Eigen object, in storage order
///     world.allreduce({pointer, count}, op);               // a View of numbers, also on a GPU
///     world.allreduce({address, count, DType::bf16}, op);  // … whose type is known only at run time
///
/// An Op needs elements that have a DType. Calls that only move data also take bool, enums, other numbers and
/// plain structs, and a CustomOp takes any trivially copyable type. These are sent as bytes; pointers inside
/// a struct mean nothing to other ranks.
///
/// Other types, const or temporary outputs, and temporary inputs of nonblocking collectives are compile
/// errors. A span or Eigen block that refers to a temporary is not detected. Passing a non-contiguous Eigen
/// block throws InvalidArgument.
namespace tutti {

/// A non-owning view of `count` contiguous elements of one type.
template <class Void>
struct BasicView {
  Void* data = nullptr;
  std::size_t count = 0;
  DType type = DType::u8;

  /// No elements, such as the output of a gather on ranks other than the root.
  BasicView() = default;

  /// For an element type that is known only at run time.
  template <std::integral Count>
  BasicView(Void* first, Count elements, DType element_type)
      : data(first), count(static_cast<std::size_t>(elements)), type(element_type) {}

  /// Deduces the element type from the pointer.
  template <class T, std::integral Count>
  BasicView(T* first, Count elements) : count(static_cast<std::size_t>(elements)) {
    if constexpr (!detail::has_dtype<std::remove_cv_t<T>>) {
      static_assert(detail::always_false<T>,
                    "tutti: {pointer, count} needs a type that has a DType; pass std::span(pointer, count)");
    } else if constexpr (std::is_const_v<T> && !std::is_const_v<Void>) {
      static_assert(detail::always_false<T>, "tutti: the buffer for the result is const");
    } else {
      data = first;
      type = dtype_of<T>;
    }
  }
};

using View = BasicView<void>;             ///< a writable buffer
using ConstView = BasicView<const void>;  ///< a read-only buffer

namespace detail {

template <class T>
concept AnyView =
    std::is_same_v<std::remove_cvref_t<T>, View> || std::is_same_v<std::remove_cvref_t<T>, ConstView>;

template <class T>
concept AnyOp = std::is_same_v<T, Op> || std::is_same_v<T, CustomOp>;

/// Keeps allreduce(data, op, {}) from matching allreduce(in, out, op).
template <class T>
concept NotOp = !AnyOp<std::remove_cvref_t<T>>;

// clang-format off
// Eigen's types are recognized by their members, so that this header does not depend on Eigen.
inline constexpr unsigned eigen_direct_access_bit = 0x40;
template <class T>
concept EigenMatrix = (T::Flags & eigen_direct_access_bit) != 0 && requires(T& x) { x.innerStride(); *x.data(); };
template <class T>
concept EigenTensor = requires(T& x) { T::NumIndices; x.dimensions(); *x.data(); };
template <class T>
concept ContiguousRange = requires(T& x) { { std::ranges::begin(x) } -> std::contiguous_iterator; std::ranges::size(x); };
/// A type that can be sent as raw bytes. Structs with data() or begin() are excluded, as they may be views.
template <class T>
concept PlainData = std::is_trivially_copyable_v<T> && !requires(T x) { x.data(); } && !requires(T x) { x.begin(); } &&
    (std::is_arithmetic_v<T> || std::is_enum_v<T> || std::is_aggregate_v<T> || requires(T x) { x.imag(); });

// clang-format on

/// The innermost element of nested arrays, such as float[3][4].
template <class T>
struct Innermost : std::type_identity<T> {};

template <class T, std::size_t n>
struct Innermost<T[n]> : Innermost<std::remove_cv_t<T>> {};

template <class T, std::size_t n>
struct Innermost<std::array<T, n>> : Innermost<std::remove_cv_t<T>> {};

/// Returns a pointer and an element count. Anything that is not a container is treated as a scalar;
/// operands() validates the type.
template <class T>
auto elements_of(T& x) {
  if constexpr (AnyView<T>) {
    return std::pair(x.data, x.count);
  } else if constexpr (EigenMatrix<T>) {
    const bool has_gaps = (x.innerSize() > 1 && x.innerStride() != 1) ||
                          (x.outerSize() > 1 && x.outerStride() != x.innerSize());
    if (has_gaps && x.size() != 0)
      throw InvalidArgument(
          "tutti needs contiguous memory, but this Eigen block is strided, like a row of a column-major "
          "matrix; copy it to a separate vector or matrix");
    return std::pair(x.data(), static_cast<std::size_t>(x.size()));
  } else if constexpr (EigenTensor<T>) {
    return std::pair(x.data(), static_cast<std::size_t>(x.size()));
  } else if constexpr (ContiguousRange<T>) {
    return std::pair(std::to_address(std::ranges::begin(x)), static_cast<std::size_t>(std::ranges::size(x)));
  } else {
    return std::pair(std::addressof(x), std::size_t{1});
  }
}

/// Properties of a buffer that is passed as `T&&`.
template <class T>
struct BufferTraits {
  using Object = std::remove_reference_t<T>;
  using Element = std::remove_pointer_t<decltype(elements_of(std::declval<Object&>()).first)>;
  using Scalar = typename Innermost<std::remove_cv_t<Element>>::type;

  static constexpr bool is_typed = !AnyView<T>;
  static constexpr bool is_valid = !is_typed || PlainData<Scalar>;
  static constexpr bool is_copyable = !is_typed || std::is_trivially_copyable_v<Scalar>;
  static constexpr bool is_reducible = !is_typed || has_dtype<Scalar>;

  /// Whether the elements are destroyed at the end of the caller's statement.
  static constexpr bool is_temporary() {
    if constexpr (std::is_lvalue_reference_v<T> || !is_typed) {
      return false;
    } else if constexpr (EigenMatrix<Object>) {
      return std::is_base_of_v<typename Object::PlainObject, Object>;
    } else if constexpr (EigenTensor<Object>) {
      return !requires {
        typename Object::StoragePointerType;
      };  // only TensorMap has it
    } else if constexpr (ContiguousRange<Object>) {
      // Detect span-like types: they are trivially destructible and have shallow const.
      return !std::is_trivially_destructible_v<Object> ||
             !std::is_same_v<typename BufferTraits<const Object>::Element,
                             typename BufferTraits<std::remove_const_t<Object>>::Element>;
    } else {
      return true;
    }
  }

  static constexpr DType type() {
    if constexpr (has_dtype<Scalar>) return dtype_of<Scalar>();
    return DType::u8;
  }

  /// The number of values of type() in one element.
  static constexpr std::size_t width() {
    if constexpr (is_typed) return sizeof(Element) / size_of(type());
    return 1;
  }

  template <class Result>
  static Result view(Object& x) {
    const auto [first, count] = elements_of(x);
    if constexpr (!is_typed) return {first, count, x.type};
    return {first, count * width(), type()};
  }
};

/// Type-erased buffers. A width is the number of DType values per element, such as the bytes of a struct.
struct Operands {
  ConstView in;
  View out;
  std::size_t in_width = 1;
  std::size_t out_width = 1;
};

/// What a call does with its buffers, as flags.
enum Use : std::uint8_t { copies = 0, reduces = 1, nonblocking = 2, combines = 4 };

/// The use of the buffers in a reduction with an Op or a CustomOp.
template <class Reduction>
inline constexpr int use_of = std::is_same_v<Reduction, Op> ? reduces : combines;

/// Checks the types of a call. A mistake fails exactly one assertion, and causes no further error.
template <int use, class In, class Out>
Operands operands(std::remove_reference_t<In>& in, std::remove_reference_t<Out>& out) {
  using I = BufferTraits<In>;
  using O = BufferTraits<Out>;
  if constexpr (std::is_pointer_v<typename I::Object> || std::is_pointer_v<typename O::Object>) {
    static_assert(always_false<In>,
                  "tutti: a pointer has no size; pass std::span(pointer, count), or the value itself");
  } else if constexpr ((use & combines) != 0 ? !(I::is_copyable && O::is_copyable)
                                             : !(I::is_valid && O::is_valid)) {
    static_assert(always_false<In>,
                  "tutti: expected a number, a plain struct, a contiguous range of these (not vector<bool>), "
                  "or an evaluated dense object of Eigen");
  } else if constexpr ((use & reduces) != 0 && !(I::is_reducible && O::is_reducible)) {
    static_assert(always_false<In>,
                  "tutti: reductions need float, double, tutti::float16, tutti::bfloat16, or integers of 8, "
                  "32 or 64 bits; for other types, pass a tutti::CustomOp");
  } else if constexpr (std::is_const_v<typename O::Element>) {
    static_assert(always_false<In>, "tutti: the buffer for the result is const");
  } else if constexpr (O::is_temporary()) {
    static_assert(always_false<In>, "tutti: the buffer for the result is a temporary; pass a variable");
  } else if constexpr ((use & nonblocking) != 0 && I::is_temporary()) {
    static_assert(always_false<In>,
                  "tutti: the input of a nonblocking collective is a temporary; pass a variable that lives "
                  "until wait()");
  } else if constexpr (I::is_typed && O::is_typed &&
                       !std::is_same_v<typename I::Scalar, typename O::Scalar> &&
                       !(I::is_reducible && O::is_reducible && I::type() == O::type())) {
    static_assert(always_false<In>, "tutti: input and output must have the same element type");
  } else {
    return {I::template view<ConstView>(in), O::template view<View>(out), I::width(), O::width()};
  }
  return {};
}

template <int use, class Data>
Operands in_place(std::remove_reference_t<Data>& data) {
  return operands<use, Data, Data>(data, data);
}

}  // namespace detail
}  // namespace tutti
