#pragma once

#include <malloc.h>

#include <cstddef>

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

}  // namespace tutti
