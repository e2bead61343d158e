#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <string_view>
#include <vector>

#include "tutti/types.hpp"

/// Vectorized loops that reduce, convert, scale and copy arrays on the CPU. The Highway library provides the
/// vector types; the best instruction set of the processor is selected at run time.
///
/// Arrays may have any alignment and length. Results have the same bits on every instruction set, and do not
/// change if the two operands are exchanged. A result that is NaN is always the canonical one: positive and
/// quiet, with only the highest bit of the mantissa set. Only a copy without conversion keeps other NaNs.
///
/// All functions are thread-safe, except force_simd_target(). They throw InvalidArgument for an unsupported
/// combination of types, a divisor with an op other than average, and a divisor that the accumulator cannot
/// represent.
namespace tutti::simd {

/// The accumulator type: the type of partial results, also in messages. It is f32 for sums, averages and
/// products of half types. For averages of integers it is i64 or u64, and detail::i128 for 64-bit types.
/// Otherwise it is `type` itself.
DType accumulator(DType type, Op op) noexcept;

/// An array to read, and the type of its elements.
struct Source {
  const void* data = nullptr;
  DType type = DType::f32;
};

/// An array to write, and the type of its elements.
struct Target {
  void* data = nullptr;
  DType type = DType::f32;
};

/// Computes target[i] = a[i] op b[i] for all i < count, in accumulator(type, op). `type` is the element type
/// of the collective. Each of a, b and target has this type or its accumulator type. The target may be the
/// same array as a or b if it has the same type.
///
/// If `divisor` is not 0, the sum is divided by it before the only rounding. Only Op::average allows this.
/// Quotients of integers are rounded toward zero.
void reduce(Op op, DType type, Target target, Source a, Source b, std::size_t count,
            std::uint64_t divisor = 0);

/// Combines any number of arrays in one pass: target[i] = contributions[0][i] op contributions[1][i] op …, in
/// the canonical order of base/canonical.hpp. The result has the same bits as calls of reduce() in that
/// order, with partial results in the accumulator type.
///
/// All contributions have `contribution_type`, which is `type` or its accumulator type. The target has one of
/// the two as well, and may be one of the contributions if it has their type. `copies` are additional output
/// buffers of the target's type. Each may be one of the contributions, but must not be the target.
void reduce_many(Op op, DType type, Target target, std::span<const void* const> contributions,
                 DType contribution_type, std::size_t count, std::uint64_t divisor = 0,
                 std::span<void* const> copies = {});

/// Converts an array from `type` to its accumulator type or back, or copies it if both types are equal. If
/// `divisor` is not 0, the elements are divided by it first. Floating results are rounded once, to nearest
/// even. Integers that do not fit wrap. Source and target may be the same array if their types are equal.
void convert(DType type, Op op, Target target, Source source, std::size_t count, std::uint64_t divisor = 0);

/// Computes target[i] = source[i] * factor. The target has the accumulator type, in which the product is
/// computed. Throws InvalidArgument for integer types.
void scale(DType type, Op op, Target target, Source source, std::size_t count, double factor);

/// Divides each element by `divisor`, with one rounding. Sums become the same averages, to the bit, as those
/// of an allreduce with Op::average.
void divide(std::span<float> values, std::uint64_t divisor);

/// Returns whether no value is infinite or NaN.
bool all_finite(std::span<const float> values);

/// Copies bytes, as memcpy does. Null pointers are allowed if `bytes` is 0.
void copy(void* target, const void* source, std::size_t bytes);

/// Like copy(), into or out of memory that another core uses too. A vector store first fetches the old cache
/// line, from that core if it has read the line last. `rep movsb` overwrites whole lines without fetching
/// them, which is up to three times as fast if the cores share no L3 cache. Sanitizers would not see its
/// accesses.
inline void copy_shared(void* target, const void* source, std::size_t bytes) {
#if defined(__x86_64__) && !defined(__SANITIZE_ADDRESS__) && !defined(__SANITIZE_THREAD__)
  if (bytes >= 512) {
    asm volatile("rep movsb" : "+D"(target), "+S"(source), "+c"(bytes) : : "memory");
    return;
  }
#endif
  if (bytes > 0) std::memcpy(target, source, bytes);
}

/// Copies bytes with stores that bypass the caches. This is faster for results that are larger than the
/// caches. Call flush_nontemporal() before another thread or process is told that it may read them.
void copy_nontemporal(void* target, const void* source, std::size_t bytes);
/// Makes the writes of copy_nontemporal() visible to other threads and processes.
void flush_nontemporal();

/// The prefetch distance for output buffers, in bytes. Hardware prefetching covers reads well, but without
/// prefetch_for_writing(), a loop stalls at each new cache line that it writes.
inline constexpr std::size_t write_prefetch_bytes = 1024;

/// Starts to move the cache lines of an array to this core alone, so that later stores to them do not wait.
inline void prefetch_for_writing(const std::byte* array, std::size_t bytes) {
  for (std::size_t at = 0; at < bytes; at += 64) {
#if defined(__x86_64__)
    // Without the compiler option -mprfchw, the builtin would prefetch for reading.
    asm("prefetchw %0" : : "m"(array[at]));
#else
    __builtin_prefetch(array + at, 1);
#endif
  }
}

/// A copy of `count` elements to another array. The two arrays do not overlap.
struct Copy {
  const float* from = nullptr;
  float* to = nullptr;
  std::uint64_t count = 0;
};

/// Performs all copies, and multiplies the elements by `factor`. With factor 1 the bits do not change, not
/// even those of a NaN.
void copy_many(std::span<const Copy> copies, float factor);

/// Name of the instruction set in use, as Highway spells it: "AVX3_ZEN4", "AVX2", …
std::string_view simd_target();
/// Names of all instruction sets that this build contains and this processor supports, best first.
std::vector<std::string_view> simd_targets();
/// Makes all loops use this instruction set, one of simd_targets(). Only tests call it. If `name` is empty,
/// the best one is used again. Throws InvalidArgument for other names. Not thread-safe.
void force_simd_target(std::string_view name);

}  // namespace tutti::simd
