// The loops over arrays: they combine all sources in canonical order, vector by vector, in one pass. Compiled
// once for each instruction set.
#if defined(TUTTI_KERNEL_COMBINE_INL) == defined(HWY_TARGET_TOGGLE)
#ifdef TUTTI_KERNEL_COMBINE_INL
#undef TUTTI_KERNEL_COMBINE_INL
#else
#define TUTTI_KERNEL_COMBINE_INL
#endif

#include <algorithm>

#include "base/canonical.hpp"
#include "simd/loops/job.hpp"
#include "simd/loops/layouts-inl.hpp"
#include "simd/simd.hpp"

HWY_BEFORE_NAMESPACE();

namespace tutti::simd::HWY_NAMESPACE {

/// The loop of one reduction. Sources have `source_type`; in a mixed job, the second has `second_type`.
/// `Layout` says how vectors hold the elements, and Operation combines them. If `divided`, results are
/// divided by the divisor of the job.
template <DType source_type, DType target_type, class Layout, class Operation, bool divided = false,
          DType second_type = source_type>
class Loop {
 public:
  /// Reduces exactly two sources.
  static void two(const ReduceJob& job) { run(job, fixed<2>); }

  /// Reduces any number of sources. Only the case of two is optimized, which keeps the code of rare types
  /// small.
  static void few(const ReduceJob& job) { run(job, job.source_count == 2 ? fixed<2> : any); }

  /// Reduces any number of sources. Sums, which gradients need, have an optimized loop for each small number.
  static void all(const ReduceJob& job) {
    if constexpr (!std::is_same_v<Operation, Sum>) {
      few(job);
    } else {
      switch (job.source_count) {
        case 1: return run(job, fixed<1>);
        case 2: return run(job, fixed<2>);
        case 3: return run(job, fixed<3>);
        case 4: return run(job, fixed<4>);
        case 8: return run(job, fixed<8>);
        default: return run(job, HWY_TARGET == HWY_SCALAR ? any : tall);
      }
    }
  }

 private:
  using V = typename Layout::V;
  using Sources = const void* const*;
  using Divide = Divisor<typename Layout::Lane>;
  static constexpr std::size_t step = Layout::elements;
  static constexpr std::size_t source_bytes = sizeof(Stored<source_type>);
  static constexpr std::size_t target_bytes = sizeof(Stored<target_type>);
  static constexpr bool slow_half =
      (source_type == DType::f16 || target_type == DType::f16) && !TUTTI_KERNEL_NATIVE_F16;
  static constexpr bool slow_division = divided && std::is_integral_v<typename Layout::Lane>;
  /// Whether arithmetic limits the speed of the loop, and not memory bandwidth. Such a loop is not unrolled
  /// and does not prefetch. It writes only job.target, and run() then copies that to the other outputs,
  /// job.copies.
  static constexpr bool compute_bound = HWY_TARGET == HWY_SCALAR || slow_half || slow_division;
  /// Number of vectors that fixed() processes together.
  static constexpr std::size_t unroll = compute_bound ? 1 : 4;

  /// The elements [at, end) that a loop processes. They are whole vectors, or less than one vector.
  struct Range {
    std::size_t at, end;
  };

  /// Loads less than one vector and sets the other lanes to zero.
  template <DType type>
  static HWY_NOINLINE V load_part(const std::byte* p, std::size_t elements) {
    alignas(64) std::byte buffer[step * sizeof(Stored<type>)];
    load_first_bytes(buffer, p, elements * sizeof(Stored<type>));
    return Layout::template load<type>(buffer);
  }

  template <DType type, bool whole>
  static HWY_INLINE V load_from(const void* array, Range range) {
    const std::byte* const p = static_cast<const std::byte*>(array) + range.at * sizeof(Stored<type>);
    if constexpr (whole) return Layout::template load<type>(p);
    return load_part<type>(p, range.end - range.at);
  }

  /// Loads the elements of one source.
  template <bool whole>
  static HWY_INLINE V value(Sources sources, std::uint32_t which, Range range) {
    if constexpr (second_type != source_type) {
      if (which == 1) return load_from<second_type, whole>(sources[1], range);
    }
    return load_from<source_type, whole>(sources[which], range);
  }

  /// Combines `count` leaves of the canonical tree of p sources, from leaf `first` on. The compiler unrolls
  /// it.
  template <std::uint32_t p, std::uint32_t first = 0, std::uint32_t count = base::canonical_leaves(p)>
  static HWY_INLINE V tree(Sources sources, Range range) {
    if constexpr (count > 1) {
      const V left = tree<p, first, count / 2>(sources, range);
      const V right = tree<p, first + count / 2, count / 2>(sources, range);
      return Layout::template apply<Operation>(left, right);
    } else {
      constexpr std::uint32_t from = base::canonical_leaf_begin(p, first);
      const V head = value<true>(sources, from, range);
      if constexpr (base::canonical_leaf_begin(p, first + 1) - from == 1) {
        return head;
      } else {
        return Layout::template apply<Operation>(head, value<true>(sources, from + 1, range));
      }
    }
  }

  /// Divides consecutive whole vectors of results if necessary, and stores them from element `at` on.
  template <std::size_t vectors>
  static HWY_INLINE void finish(const ReduceJob& job, const Divide& divisor, V* results, std::size_t at) {
    std::byte* const target = static_cast<std::byte*>(job.target) + at * target_bytes;
#pragma GCC unroll 4
    for (std::size_t u = 0; u < vectors; ++u) {
      if constexpr (divided) results[u] = Layout::divide(results[u], divisor);
      Layout::template store<target_type>(results[u], target + u * step * target_bytes);
    }
    if constexpr (compute_bound) return;
    // The further outputs are copied from the first, so that results are converted to their type only once.
    const hn::CappedTag<std::uint8_t, step * target_bytes> d;
    for (void* copy : job.copies) {
      for (std::size_t i = 0; i < vectors * step * target_bytes; i += hn::MaxLanes(d))
        store_lanes(d, load_lanes(d, target + i), static_cast<std::byte*>(copy) + at * target_bytes + i);
    }
  }

  /// Does the same for one vector, or for less than one.
  template <bool whole>
  static HWY_INLINE void finish_one(const ReduceJob& job, const Divide& divisor, V v, Range range) {
    if constexpr (whole) {
      finish<1>(job, divisor, &v, range.at);
    } else {
      alignas(64) std::byte buffer[step * target_bytes];
      finish<1>({.target = buffer}, divisor, &v, 0);
      const std::size_t offset = range.at * target_bytes;
      const std::size_t bytes = (range.end - range.at) * target_bytes;
      store_first_bytes(static_cast<std::byte*>(job.target) + offset, buffer, bytes);
      if constexpr (compute_bound) return;
      for (void* copy : job.copies) store_first_bytes(static_cast<std::byte*>(copy) + offset, buffer, bytes);
    }
  }

  /// Prefetches `elements` elements of the target and its copies, write_prefetch_bytes after element `at`.
  /// It does nothing if compute_bound is true.
  template <std::size_t elements>
  static HWY_INLINE void prefetch_targets(const ReduceJob& job, std::size_t at) {
    constexpr std::size_t distance = write_prefetch_bytes / target_bytes;
    if (compute_bound || at + distance + elements > job.count) return;
    const std::size_t offset = (at + distance) * target_bytes;
    prefetch_for_writing(static_cast<std::byte*>(job.target) + offset, elements * target_bytes);
    for (void* copy : job.copies)
      prefetch_for_writing(static_cast<std::byte*>(copy) + offset, elements * target_bytes);
  }

  /// Reduces whole vectors of p sources, and returns the index of the first element that remains.
  template <std::uint32_t p>
  static HWY_NOINLINE std::size_t fixed(const ReduceJob& job, Range range) {
    const void* sources[p];
    for (std::uint32_t i = 0; i < p; ++i) sources[i] = job.sources[i];
    const ReduceJob local = job;
    const Divide divisor(divided ? local.divisor : 1);
    for (; range.end - range.at >= unroll * step; range.at += unroll * step) {
      prefetch_targets<unroll * step>(local, range.at);
      V v[unroll];
#pragma GCC unroll 4
      for (std::size_t u = 0; u < unroll; ++u) v[u] = tree<p>(sources, {range.at + u * step, range.end});
      finish<unroll>(local, divisor, v, range.at);
    }
    for (; range.end - range.at >= step; range.at += step)
      finish_one<true>(local, divisor, tree<p>(sources, range), range);
    return range.at;
  }

  /// Combines the one or two sources of leaf i of the canonical tree.
  template <bool whole>
  static HWY_INLINE V leaf(Sources sources, std::uint32_t p, std::uint32_t i, Range range) {
    const std::uint32_t from = base::canonical_leaf_begin(p, i);
    const V first = value<whole>(sources, from, range);
    if (base::canonical_leaf_begin(p, i + 1) - from == 1) return first;
    return Layout::template apply<Operation>(first, value<whole>(sources, from + 1, range));
  }

  /// Reduces one vector, or less, of any number of sources. As in a binary counter, where a carry combines
  /// two digits, two partial results of equal height in the tree are combined at once.
  template <bool whole>
  static HWY_INLINE void one_tree(const ReduceJob& job, const Divide& divisor, Range range) {
    const std::uint32_t leaves = base::canonical_leaves(job.source_count);
    V partial[32];
    std::size_t height = 0;
    for (std::uint32_t i = 0;; ++i) {
      V sum = leaf<whole>(job.sources, job.source_count, i, range);
      for (std::uint32_t carry = i; (carry & 1U) != 0; carry >>= 1U)
        sum = Layout::template apply<Operation>(partial[--height], sum);
      if (i + 1 == leaves) return finish_one<whole>(job, divisor, sum, range);
      partial[height++] = sum;
    }
  }

  /// Number of vectors that tall_tree() reads from each source before the next source.
  static constexpr std::size_t max_vectors = 8;

  /// Combines p neighboring sources, for several vectors.
  template <std::uint32_t p>
  static HWY_INLINE void trees(Sources sources, Range range, V* sums) {
#pragma GCC unroll 1
    for (; range.at < range.end; range.at += step) *sums++ = tree<p>(sources, range);
  }

  /// The same for a number of sources that is known only at run time.
  static HWY_INLINE void group(Sources sources, std::uint32_t p, Range range, V* sums) {
    switch (p) {
      case 4: return trees<4>(sources, range, sums);
      case 5: return trees<5>(sources, range, sums);
      case 6: return trees<6>(sources, range, sums);
      case 7: return trees<7>(sources, range, sums);
      default: return trees<8>(sources, range, sums);
    }
  }

  /// Reduces at most `max_vectors` vectors of at least four sources. It combines four neighboring leaves at
  /// a time. They form the canonical tree of their 4 to 8 sources, for which the compiler has unrolled code.
  static HWY_INLINE void tall_tree(const ReduceJob& job, const Divide& divisor, Range range) {
    const std::uint32_t leaves = base::canonical_leaves(job.source_count);
    V partial[30][max_vectors];
    std::size_t height = 0;
    for (std::uint32_t first = 0; first < leaves; first += 4) {
      const std::uint32_t from = base::canonical_leaf_begin(job.source_count, first);
      const std::uint32_t to = base::canonical_leaf_begin(job.source_count, first + 4);
      group(job.sources + from, to - from, range, partial[height++]);
      for (std::uint32_t carry = first / 4; (carry & 1U) != 0; carry >>= 1U) {
        --height;
        V* sum = partial[height - 1];
        const V* right = partial[height];
#pragma GCC unroll 1
        for (std::size_t at = range.at; at < range.end; at += step, ++sum, ++right)
          *sum = Layout::template apply<Operation>(*sum, *right);
      }
    }
    const V* sum = partial[0];
#pragma GCC unroll 1
    for (; range.at < range.end; range.at += step) finish_one<true>(job, divisor, *sum++, range);
  }

  /// Reduces whole vectors of any number of sources. From four sources on, tall() is faster.
  static HWY_NOINLINE std::size_t any(const ReduceJob& job, Range range) {
    const Divide divisor(divided ? job.divisor : 1);
#pragma GCC unroll 1
    for (; range.end - range.at >= step; range.at += step) one_tree<true>(job, divisor, range);
    return range.at;
  }

  /// Reduces whole vectors of at least four sources.
  static HWY_NOINLINE std::size_t tall(const ReduceJob& job, Range range) {
    const Divide divisor(divided ? job.divisor : 1);
    const std::size_t end = range.end - (range.end - range.at) % step;
    while (range.at < end) {
      const std::size_t next = std::min(range.at + max_vectors * step, end);
      prefetch_targets<max_vectors * step>(job, range.at);
      tall_tree(job, divisor, {range.at, next});
      range.at = next;
    }
    return end;
  }

  /// Reduces less than one vector.
  static HWY_NOINLINE void part(const ReduceJob& job, Range range) {
    const Divide divisor(divided ? job.divisor : 1);
    if (job.source_count != 2) return one_tree<false>(job, divisor, range);
    const V first = value<false>(job.sources, 0, range);
    finish_one<false>(job, divisor,
                      Layout::template apply<Operation>(first, value<false>(job.sources, 1, range)), range);
  }

  /// Number of elements before the first aligned vector of the target. They are processed separately, because
  /// stores across cache lines are slow. Returns 0 for short arrays, where that does not pay off.
  static std::size_t head(const ReduceJob& job) {
    constexpr std::size_t vector_bytes = step * target_bytes;
    const std::size_t beyond = reinterpret_cast<std::uintptr_t>(job.target) % vector_bytes;
    if (beyond == 0 || beyond % target_bytes != 0 || job.count < 32 * step) return 0;
    return (vector_bytes - beyond) / target_bytes;
  }

  /// Reduces the elements before the first aligned vector, then whole vectors, then the rest.
  static void run(const ReduceJob& job, std::size_t (*whole_vectors)(const ReduceJob&, Range)) {
    if (job.count < step) {
      part(job, {0, job.count});
    } else {
      const std::size_t first = head(job);
      if (first != 0) part(job, {0, first});
      const std::size_t done = whole_vectors(job, {first, job.count});
      if (done < job.count) part(job, {done, job.count});
    }
    if constexpr (compute_bound) {
      for (void* copy : job.copies) simd::copy(copy, job.target, job.count * target_bytes);
    }
  }
};

/// Computes target[i] = source[i] * factor in lanes of type Lane.
template <DType source_type, DType target_type, class Lane>
void scale_loop(const ScaleJob& job) {
  using Layout = OneVector<Lane>;
  constexpr std::size_t step = Layout::elements;
  constexpr std::size_t source_bytes = sizeof(Stored<source_type>);
  constexpr std::size_t target_bytes = sizeof(Stored<target_type>);
  const auto factor = hn::Set(typename Layout::D(), static_cast<Lane>(job.factor));
  const auto* source = static_cast<const std::byte*>(job.source);
  auto* target = static_cast<std::byte*>(job.target);
  std::size_t left = job.count;
  for (; left >= step; left -= step) {
    const auto v = Layout::template load<source_type>(source);
    Layout::template store<target_type>(hn::Mul(v, factor), target);
    source += step * source_bytes;
    target += step * target_bytes;
  }
  if (left == 0) return;
  alignas(64) std::byte in[step * source_bytes] = {};
  alignas(64) std::byte out[step * target_bytes];
  std::memcpy(in, source, left * source_bytes);
  Layout::template store<target_type>(hn::Mul(Layout::template load<source_type>(in), factor), out);
  std::memcpy(target, out, left * target_bytes);
}

}  // namespace tutti::simd::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#endif
