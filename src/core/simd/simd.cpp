#include "simd/simd.hpp"

#include <fmt/ranges.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <functional>
#include <limits>

#include "base/error.hpp"
#include "simd/loops/job.hpp"
#include "simd/loops/targets.hpp"
// Must follow targets.hpp, which excludes some instruction sets.
#include "hwy/targets.h"

namespace tutti::simd {
namespace {

[[noreturn]] void wrong_type(const char* call, const char* array, DType given, Op op, DType type) {
  const DType wide = accumulator(type, op);
  base::fail<InvalidArgument>(
      "simd::{}: the {} has type {}; for the {} of {} pass {}, or {}, its accumulator type", call, array,
      name_of(given), name_of(op), name_of(type), name_of(type), name_of(wide));
}

inline void require_type(const char* call, const char* array, DType given, Op op, DType type) {
  if (given != type && given != accumulator(type, op)) wrong_type(call, array, given, op, type);
}

void require_divisor(const char* call, Op op, DType type, std::uint64_t divisor) {
  if (divisor == 0) return;
  base::require(op == Op::average, "simd::{}: a {} has no divisor, but {} was passed; pass 0", call,
                name_of(op), divisor);
  base::require(accumulator(type, op) != DType::i64 ||
                    divisor <= std::uint64_t{std::numeric_limits<std::int64_t>::max()},
                "simd::{}: the divisor {} of an average of {} does not fit in i64, its accumulator type",
                call, divisor, name_of(type));
}

/// Bitwise reductions are the same for all types and orders, so one loop over bytes serves, which the
/// compiler vectorizes. Results pass through a block on the stack, because the target may be any of the
/// sources.
template <class Combine>
void combine_bytes(const ReduceJob& job, std::size_t bytes, Combine combine) {
  std::array<std::byte, 4096> block;
  for (std::size_t at = 0; at < bytes; at += block.size()) {
    const std::size_t count = std::min(block.size(), bytes - at);
    simd::copy(block.data(), static_cast<const std::byte*>(job.sources[0]) + at, count);
    for (std::uint32_t source = 1; source < job.source_count; ++source) {
      const std::byte* const from = static_cast<const std::byte*>(job.sources[source]) + at;
      for (std::size_t i = 0; i < count; ++i) block[i] = combine(block[i], from[i]);
    }
    simd::copy(static_cast<std::byte*>(job.target) + at, block.data(), count);
    for (void* to : job.copies) simd::copy(static_cast<std::byte*>(to) + at, block.data(), count);
  }
}

[[gnu::noinline]] void combine_bitwise(DType type, const ReduceJob& job) {
  base::require(!is_floating(type), "simd: {} needs an integer type, not {}", name_of(job.op), name_of(type));
  const std::size_t bytes = job.count * size_of(type);
  if (job.op == Op::bit_and) return combine_bytes(job, bytes, std::bit_and());
  if (job.op == Op::bit_or) return combine_bytes(job, bytes, std::bit_or());
  combine_bytes(job, bytes, std::bit_xor());
}

/// Calls the loops for an element type. The flags job.wide_* refer to this type.
void run(DType type, ReduceJob&& job) {
  if (is_bitwise(job.op)) return combine_bitwise(type, job);
  const DType wide = accumulator(type, job.op);
  if (wide == detail::i128) return combine_long_average(type, job);
  if (wide != type && job.wide_sources && job.wide_target) {  // no array has the narrow type
    type = wide;
    job.wide_sources = job.wide_target = false;
  }
  if (is_half(type)) return combine_half(type, job);
  if (is_floating(type)) return combine_floating(type, job);
  combine_integer(type, job);
}

/// Returns Highway's bits of all available instruction sets, best first. The list is made at the first call,
/// because Highway reports only the forced one after SetSupportedTargetsForTest().
const std::vector<std::int64_t>& available() {
  static const std::vector<std::int64_t> bits = hwy::SupportedAndGeneratedTargets();
  return bits;
}

}  // namespace

DType accumulator(DType type, Op op) noexcept {
  if (op == Op::min || op == Op::max) return type;
  if (is_half(type)) return DType::f32;
  if (op != Op::average || is_floating(type)) return type;
  if (size_of(type) == 8) return detail::i128;
  return is_signed_integer(type) ? DType::i64 : DType::u64;
}

void reduce(Op op, DType type, Target target, Source a, Source b, std::size_t count, std::uint64_t divisor) {
  require_type("reduce", "target", target.type, op, type);
  require_type("reduce", "first source", a.type, op, type);
  require_type("reduce", "second source", b.type, op, type);
  require_divisor("reduce", op, type, divisor);
  if (count == 0) return;
  const bool mixed = a.type != b.type;
  std::array<const void*, 2> sources{a.data, b.data};
  if (mixed && a.type != type) std::swap(sources[0], sources[1]);
  run(type, {.op = op,
             .wide_sources = !mixed && a.type != type,
             .wide_target = target.type != type,
             .mixed = mixed,
             .sources = sources.data(),
             .source_count = 2,
             .target = target.data,
             .count = count,
             .divisor = divisor});
}

void reduce_many(Op op, DType type, Target target, std::span<const void* const> contributions,
                 DType contribution_type, std::size_t count, std::uint64_t divisor,
                 std::span<void* const> copies) {
  require_type("reduce_many", "target", target.type, op, type);
  require_type("reduce_many", "array of contributions", contribution_type, op, type);
  require_divisor("reduce_many", op, type, divisor);
  base::require(!contributions.empty(), "simd::reduce_many: no contributions; expected at least one");
  base::require(contributions.size() <= std::numeric_limits<std::uint32_t>::max(),
                "simd::reduce_many: {} contributions; expected at most 2^32 - 1", contributions.size());
  if (contributions.size() == 1) {
    convert(type, op, target, {contributions[0], contribution_type}, count, divisor);
    for (void* to : copies) copy(to, target.data, count * size_of(target.type));
    return;
  }
  if (count == 0) return;
  run(type, {.op = op,
             .wide_sources = contribution_type != type,
             .wide_target = target.type != type,
             .sources = contributions.data(),
             .source_count = static_cast<std::uint32_t>(contributions.size()),
             .target = target.data,
             .copies = copies,
             .count = count,
             .divisor = divisor});
}

void convert(DType type, Op op, Target target, Source source, std::size_t count, std::uint64_t divisor) {
  require_type("convert", "target", target.type, op, type);
  require_type("convert", "source", source.type, op, type);
  require_divisor("convert", op, type, divisor);
  if (count == 0) return;
  if (target.type == source.type && divisor == 0) {
    if (target.data != source.data) copy(target.data, source.data, count * size_of(source.type));
    return;
  }
  const void* data = source.data;
  // Sums and products of a single array are the same, and sums have the faster loops.
  run(type, {.op = op == Op::product ? Op::sum : op,
             .wide_sources = source.type != type,
             .wide_target = target.type != type,
             .sources = &data,
             .source_count = 1,
             .target = target.data,
             .count = count,
             .divisor = divisor});
}

void scale(DType type, Op op, Target target, Source source, std::size_t count, double factor) {
  const DType wide = accumulator(type, op);
  base::require(is_floating(type), "simd::scale: cannot scale elements of type {}; expected a floating type",
                name_of(type));
  base::require(target.type == wide,
                "simd::scale: the target has type {}; expected {}, the accumulator type for the {} of {}",
                name_of(target.type), name_of(wide), name_of(op), name_of(type));
  require_type("scale", "source", source.type, op, type);
  if (count == 0) return;
  const DType narrow = source.type == wide ? wide : type;
  const ScaleJob job{.wide_target = target.type != narrow,
                     .source = source.data,
                     .target = target.data,
                     .count = count,
                     .factor = factor};
  if (is_half(narrow)) return scale_half(narrow, job);
  scale_floating(narrow, job);
}

void divide(std::span<float> values, std::uint64_t divisor) {
  convert(DType::f32, Op::average, {values.data(), DType::f32}, {values.data(), DType::f32}, values.size(),
          divisor);
}

void copy_many(std::span<const Copy> copies, float factor) {
  for (const Copy& one : copies) {
    if (factor == 1)
      copy(one.to, one.from, one.count * sizeof(float));
    else
      scale(DType::f32, Op::sum, {one.to, DType::f32}, {one.from, DType::f32}, one.count, factor);
  }
}

std::string_view simd_target() {
  return hwy::TargetName(running_target());
}

std::vector<std::string_view> simd_targets() {
  std::vector<std::string_view> names;
  for (const std::int64_t bit : available()) names.emplace_back(hwy::TargetName(bit));
  return names;
}

void force_simd_target(std::string_view name) {
  const std::vector<std::string_view> names = simd_targets();
  if (name.empty()) return hwy::SetSupportedTargetsForTest(0);
  const auto found = std::find(names.begin(), names.end(), name);
  base::require(found != names.end(),
                "instruction set '{}' is not available in this build or on this processor; choose from {}",
                name, fmt::join(names, ", "));
  hwy::SetSupportedTargetsForTest(available()[static_cast<std::size_t>(found - names.begin())]);
}

}  // namespace tutti::simd
