#pragma once

#include <malloc.h>

#include <cstddef>
#include <cstdlib>

#include "support/skip.hpp"

namespace tutti {

/// The bytes that all threads have allocated. It does not change under the allocator of a sanitizer.
inline std::size_t heap_bytes() {
#if __GLIBC_PREREQ(2, 33)
  const struct mallinfo2 info = mallinfo2();
  return info.uordblks + info.hblkhd;
#else
  const struct mallinfo info = mallinfo();  // counts in int, which is enough for these tests
  return static_cast<std::size_t>(info.uordblks) + static_cast<std::size_t>(info.hblkhd);
#endif
}

/// Skips the rest of a test case if heap_bytes() does not count allocations.
inline void skip_without_heap_statistics() {
  const std::size_t before = heap_bytes();
  void* const volatile memory = std::malloc(1 << 20);
  const bool is_counted = heap_bytes() > before;
  std::free(memory);
  skip_unless(is_counted, "the allocator of a sanitizer keeps no statistics");
}

}  // namespace tutti
