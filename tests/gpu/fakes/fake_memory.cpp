#include "gpu/fakes/fake_memory.hpp"

#include <algorithm>
#include <cstring>
#include <exception>
#include <utility>

#include "base/error.hpp"

namespace tutti::fakes {

namespace {

constexpr std::size_t page = 4096;

std::size_t pages_of(std::size_t bytes) {
  return (bytes + page - 1) / page * page;
}

}  // namespace

/// Returns the block that contains the address, or null.
FakeDevice::Block* FakeDevice::block_of(const void* memory) const {
  const auto found = blocks_.lower_bound(reinterpret_cast<std::uintptr_t>(memory));
  return found == blocks_.end() || memory < found->second->data ? nullptr : found->second.get();
}

std::span<std::byte> FakeDevice::allocation_of(const void* memory) const {
  const std::scoped_lock lock(mutex_);
  const Block* const block = block_of(memory);
  return block == nullptr ? std::span<std::byte>() : std::span(block->data, block->asked);
}

cuda::Place FakeDevice::place(const void* memory) {
  const std::scoped_lock lock(mutex_);
  const Block* const block = block_of(memory);
  if (block == nullptr) return {};
  if (!block->device) return {cuda::MemoryKind::pinned, -1};
  return {cuda::MemoryKind::device, options_.first_device};
}

/// Maps memory between two pages that cannot be accessed.
std::byte* FakeDevice::map(std::size_t bytes, bool device) {
  const std::scoped_lock lock(mutex_);
  if (device && (allocated_ + bytes > options_.limit || is_full_))
    throw SystemError("cudaMalloc: out of memory (error 2)");
  const std::size_t size = pages_of(std::max<std::size_t>(bytes, 1));
  void* const pages =
      mmap(nullptr, size + 2 * page, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (pages == MAP_FAILED) throw SystemError("cudaMalloc: mmap failed");
  auto block = std::make_unique<Block>();
  block->data = static_cast<std::byte*>(pages) + page;
  block->bytes = size;
  block->asked = bytes;
  block->device = device;
  mprotect(block->data, size, PROT_READ | PROT_WRITE);
  std::memset(block->data, 0xA7, size);
  if (device && opened_ == 0 && !options_.open) mprotect(block->data, size, PROT_NONE);
  std::byte* const data = block->data;
  allocated_ += bytes;
  blocks_.emplace(reinterpret_cast<std::uintptr_t>(data) + size - 1, std::move(block));
  return data;
}

void FakeDevice::unmap(std::byte* memory, bool device) noexcept {
  const std::scoped_lock lock(mutex_);
  const auto found = blocks_.lower_bound(reinterpret_cast<std::uintptr_t>(memory));
  if (found == blocks_.end() || found->second->data != memory || found->second->device != device)
    std::terminate();  // freed twice, or never allocated
  const Block& block = *found->second;
  allocated_ -= block.asked;
  munmap(memory - page, block.bytes + 2 * page);
  blocks_.erase(found);
}

std::byte* FakeDevice::allocate(std::size_t bytes) {
  count_call("cudaMalloc");
  return map(bytes, true);
}

/// Waits for the device, like cudaFree.
void FakeDevice::release(std::byte* memory) noexcept {
  ++releases_;
  finish();
  unmap(memory, true);
}

std::byte* FakeDevice::allocate_pinned(std::size_t bytes) {
  count_call("cudaHostAlloc");
  return map(bytes, false);
}

void FakeDevice::release_pinned(std::byte* memory) noexcept {
  ++releases_;
  finish();
  unmap(memory, false);
}

}  // namespace tutti::fakes
