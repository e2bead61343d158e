#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "simd/loops/stream.cpp"
#include "simd/loops/targets.hpp"
// Compiles this file once for each instruction set.
#include "hwy/foreach_target.h"
// Highway requires these headers after foreach_target.h.
#include <hwy/cache_control.h>
#include <hwy/highway.h>

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>

#include "simd/simd.hpp"

HWY_BEFORE_NAMESPACE();

namespace tutti::simd::HWY_NAMESPACE {

/// Copies whole cache lines with stores that bypass the caches, and the two ends with memcpy.
void stream_here(std::uint8_t* HWY_RESTRICT to, const std::uint8_t* HWY_RESTRICT from, std::size_t bytes) {
  namespace hn = hwy::HWY_NAMESPACE;
  const hn::ScalableTag<std::uint8_t> d;
  constexpr std::size_t line = 64;
  const std::size_t head = std::min(bytes, (line - reinterpret_cast<std::uintptr_t>(to) % line) % line);
  std::memcpy(to, from, head);
  std::size_t at = head;
  const std::size_t step = hn::Lanes(d);
  if (step <= line && step > 1) {
    for (; at + line <= bytes; at += line) {
      for (std::size_t i = 0; i < line; i += step) hn::Stream(hn::LoadU(d, from + at + i), d, to + at + i);
    }
  }
  if (at < bytes) std::memcpy(to + at, from + at, bytes - at);
}

/// Copies with vector loads and stores. For segments of messages this is 1.04 to 1.2 times as fast as memcpy,
/// which uses `rep movsb`. Measured on AMD Zen 5.
void copy_here(std::uint8_t* HWY_RESTRICT to, const std::uint8_t* HWY_RESTRICT from, std::size_t bytes) {
  namespace hn = hwy::HWY_NAMESPACE;
  const hn::ScalableTag<std::uint8_t> d;
  const std::size_t step = hn::Lanes(d);
  std::size_t at = 0;
  for (; at + 4 * step <= bytes; at += 4 * step) {
    if (at + write_prefetch_bytes + 4 * step <= bytes)
      prefetch_for_writing(reinterpret_cast<std::byte*>(to) + at + write_prefetch_bytes, 4 * step);
    const auto a = hn::LoadU(d, from + at);
    const auto b = hn::LoadU(d, from + at + step);
    const auto c = hn::LoadU(d, from + at + 2 * step);
    const auto e = hn::LoadU(d, from + at + 3 * step);
    hn::StoreU(a, d, to + at);
    hn::StoreU(b, d, to + at + step);
    hn::StoreU(c, d, to + at + 2 * step);
    hn::StoreU(e, d, to + at + 3 * step);
  }
  std::memcpy(to + at, from + at, bytes - at);
}

void flush_stream_here() {
  hwy::FlushStream();
}

}  // namespace tutti::simd::HWY_NAMESPACE

HWY_AFTER_NAMESPACE();

#if HWY_ONCE

namespace tutti::simd {

HWY_EXPORT(stream_here);
HWY_EXPORT(copy_here);
HWY_EXPORT(flush_stream_here);

void copy_nontemporal(void* target, const void* source, std::size_t bytes) {
  if (bytes == 0) return;
  HWY_DYNAMIC_DISPATCH(stream_here)
  (static_cast<std::uint8_t*>(target), static_cast<const std::uint8_t*>(source), bytes);
}

void copy(void* target, const void* source, std::size_t bytes) {
  constexpr std::size_t short_copy = 1024;
  if (bytes == 0) return;
  if (bytes <= short_copy) {
    std::memcpy(target, source, bytes);
    return;
  }
  HWY_DYNAMIC_DISPATCH(copy_here)
  (static_cast<std::uint8_t*>(target), static_cast<const std::uint8_t*>(source), bytes);
}

void flush_nontemporal() {
  HWY_DYNAMIC_DISPATCH(flush_stream_here)();
}

}  // namespace tutti::simd
#endif
