#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <utility>

#include "tutti/export.hpp"

namespace tutti {

/// An array in symmetric memory: the other ranks of the node can access it directly. Collectives on such
/// buffers copy less than on private memory.
///
///     tutti::Buffer<float> gradients = session.world().allocate<float>(1'000'000);
///     session.world().allreduce(gradients, tutti::Op::average);
///
/// The elements are zero-initialized, and the array is aligned to a cache line. Copies of a Buffer share the
/// memory, which is freed with the last copy. Each rank may free it whenever no operation is using it.
template <class T>
class Buffer {
 public:
  /// An empty buffer: data() is null and size() is 0.
  Buffer() = default;

  /// Wraps `size` elements of existing memory. Programs use Communicator::allocate() instead.
  Buffer(std::shared_ptr<std::byte> memory, std::size_t size) : memory_(std::move(memory)), size_(size) {}

  T* data() const noexcept { return reinterpret_cast<T*>(memory_.get()); }

  /// Number of elements.
  std::size_t size() const noexcept { return size_; }

  /// A view of all elements. It does not keep the memory alive.
  std::span<T> span() const noexcept { return {data(), size_}; }

  /// Element `i`. The index is not checked.
  T& operator[](std::size_t i) const noexcept { return data()[i]; }

  T* begin() const noexcept { return data(); }

  T* end() const noexcept { return data() + size_; }

 private:
  std::shared_ptr<std::byte> memory_;
  std::size_t size_ = 0;
};

}  // namespace tutti
