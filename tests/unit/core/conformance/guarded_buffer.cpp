#include "unit/core/conformance/guarded_buffer.hpp"

#include <sys/mman.h>

#include <cerrno>
#include <cstdint>
#include <cstring>

#include "base/error.hpp"

namespace tutti::conformance {
namespace {

constexpr std::size_t page = 4096;
constexpr int guard_pattern = 0xa5;

void protect(std::byte* start, std::size_t bytes, int access) {
  if (mprotect(start, bytes, access) != 0) base::fail<SystemError>("mprotect: {}", base::errno_text(errno));
}

bool has_pattern(const std::byte* first, const std::byte* last) {
  const auto bytes = static_cast<std::size_t>(last - first);
  return bytes == 0 || (*first == std::byte{guard_pattern} && std::memcmp(first, first + 1, bytes - 1) == 0);
}

}  // namespace

std::size_t GuardedBuffer::footprint(std::size_t bytes) {
  return bytes + 5 * page;
}

GuardedBuffer::GuardedBuffer(std::size_t bytes, Side side, std::size_t gap, std::span<std::byte> memory)
    : is_mapped_here_(memory.empty()) {
  const std::size_t inner = (bytes + gap) / page * page + page;
  if (is_mapped_here_) {
    void* const mapped = mmap(nullptr, inner + 2 * page, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (mapped == MAP_FAILED) base::fail<SystemError>("mmap: {}", base::errno_text(errno));
    pages_ = {static_cast<std::byte*>(mapped) + page, inner};
    protect(pages_.data(), inner, PROT_READ | PROT_WRITE);
  } else {
    base::require(memory.size() >= footprint(bytes), "too little memory for a guarded buffer");
    const std::size_t to_boundary = (page - reinterpret_cast<std::uintptr_t>(memory.data()) % page) % page;
    pages_ = memory.subspan(to_boundary + page, inner);
    protect(pages_.data() - page, page, PROT_NONE);
    protect(pages_.data() + inner, page, PROT_NONE);
  }
  std::memset(pages_.data(), guard_pattern, inner);
  bytes_ = pages_.subspan(side == Side::start ? gap : inner - gap - bytes, bytes);
}

GuardedBuffer::~GuardedBuffer() {
  if (is_mapped_here_)
    munmap(pages_.data() - page, pages_.size() + 2 * page);
  else
    mprotect(pages_.data() - page, pages_.size() + 2 * page, PROT_READ | PROT_WRITE);
}

void GuardedBuffer::make_read_only() const {
  protect(pages_.data(), pages_.size(), PROT_READ);
}

bool GuardedBuffer::is_pattern_intact() const {
  return has_pattern(pages_.data(), bytes_.data()) &&
         has_pattern(bytes_.data() + bytes_.size(), pages_.data() + pages_.size());
}

}  // namespace tutti::conformance
