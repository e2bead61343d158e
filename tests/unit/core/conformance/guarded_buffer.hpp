#pragma once

#include <cstddef>
#include <span>

#include "base/non_copyable.hpp"

namespace tutti::conformance {

/// A buffer between two pages that cannot be accessed. It touches one of them, or lies `gap` bytes away from
/// it. The rest of its own pages has a pattern, which shows the writes that no guard page can catch: short
/// overruns, and those of other processes, which have their own mapping of symmetric memory.
class GuardedBuffer : private base::NonCopyable {
 public:
  enum class Side : bool { start, end };

  /// Uses `memory`, which must have footprint(bytes) bytes. If it is empty, private memory is mapped.
  GuardedBuffer(std::size_t bytes, Side side, std::size_t gap = 0, std::span<std::byte> memory = {});
  ~GuardedBuffer();

  /// The memory that a buffer of this size needs, at any address and with a gap of less than a page.
  static std::size_t footprint(std::size_t bytes);

  std::span<std::byte> bytes() const { return bytes_; }

  template <class T>
  std::span<T> as() const {
    return {reinterpret_cast<T*>(bytes_.data()), bytes_.size() / sizeof(T)};
  }

  /// All memory between the guard pages.
  std::span<std::byte> pages() const { return pages_; }

  /// Makes every write of this process to the buffer a segmentation fault.
  void make_read_only() const;

  bool is_pattern_intact() const;

 private:
  std::span<std::byte> bytes_;
  std::span<std::byte> pages_;
  bool is_mapped_here_;
};

}  // namespace tutti::conformance
