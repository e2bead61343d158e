#pragma once

#include <sys/mman.h>

#include <cstddef>
#include <cstdint>

namespace tutti::base {

/// Asks the OS kernel for huge pages behind memory that is about to be filled, if it is large. With pages of
/// 4 KiB, the page faults of a new array take several times as long as the copy that fills it.
inline void prefer_huge_pages(void* memory, std::size_t bytes) {
  constexpr std::size_t huge_page = 2 << 20;
  if (bytes < 2 * huge_page) return;
  const std::size_t head = -reinterpret_cast<std::uintptr_t>(memory) % huge_page;
  madvise(static_cast<std::byte*>(memory) + head, (bytes - head) / huge_page * huge_page, MADV_HUGEPAGE);
}

}  // namespace tutti::base
