#pragma once

#include <cstddef>
#include <cstring>
#include <functional>
#include <memory>
#include <type_traits>
#include <utility>

#include "tutti/export.hpp"

/// Reductions with the program's own function, like MPI_Op_create. This one is MPI_MAXLOC:
///
///     struct Best { float score; tutti::Rank rank; };
///     const auto higher = tutti::custom_op<Best>([](Best a, Best b) { return b.score > a.score ? b : a; });
///     Best best{score, world.rank()};
///     world.allreduce(best, higher);
namespace tutti {

/// An associative function that takes the place of an Op in allreduce, reduce, reduce_scatter and
/// reduce_scatterv. The buffers must be in host memory, and the call takes no prescale and no algorithm.
/// Each element of the result is computed on one rank, so all ranks get the same bytes. Each call copies the
/// op. The ranks compare `element_bytes` and `is_commutative`, but cannot compare their functions.
struct CustomOp {
  static constexpr std::size_t alignment = 64;  ///< of the arrays that `combine` gets, in bytes

  /// Replaces left[i] by left[i] op right[i], for `count` elements. The arrays belong to tutti, and do not
  /// overlap. The function may run on tutti's background thread, where it holds up all other communication.
  /// It must therefore neither call tutti nor wait for a thread that does.
  ///
  /// If the function throws, the collective fails on all ranks, and the communicator becomes unusable. This
  /// rank gets the same exception, or an Error if the exception does not derive from std::exception. The
  /// other ranks get a PeerLostError with the text of the exception.
  std::function<void(void* left, const void* right, std::size_t count)> combine;
  /// The size of an operand, in bytes. An operand is one element of the buffer, or several consecutive
  /// elements. Each buffer and block must contain a whole number of operands. The counts of a call are still
  /// given in elements of the buffer.
  std::size_t element_bytes = 0;
  /// If false, the operands are combined in rank order: x0 op x1 op …. If true, the ranks of a node or site
  /// are combined first even if their numbers are not consecutive, which reduces the traffic between nodes.
  bool is_commutative = false;
};

/// Makes a CustomOp from a function that takes two values of type T, and returns their combination.
template <class T, class Function>
CustomOp custom_op(Function function, bool is_commutative = false) {
  static_assert(std::is_trivially_copyable_v<T> && alignof(T) <= CustomOp::alignment,
                "tutti: a custom op needs a trivially copyable type with an alignment of at most 64 bytes");
  auto combine = [function = std::move(function)](void* left, const void* right, std::size_t count) {
    for (std::size_t i = 0; i < count; ++i) {
      const T result = function(static_cast<const T*>(left)[i], static_cast<const T*>(right)[i]);
      std::memcpy(static_cast<std::byte*>(left) + i * sizeof(T), std::addressof(result), sizeof(T));
    }
  };
  return {std::move(combine), sizeof(T), is_commutative};
}

}  // namespace tutti
