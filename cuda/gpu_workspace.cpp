#include "cuda/gpu_workspace.hpp"

#include <array>
#include <cmath>
#include <cstring>
#include <utility>

#include "codecs/arithmetic/numbers.hpp"
#include "codecs/arithmetic/select.hpp"

namespace tutti::cuda {
namespace {

class GpuWorkspace final : public workspace::Workspace {
 public:
  GpuWorkspace(Gpu& gpu, Stream stream, Allocator allocate)
      : gpu_(gpu), stream_(stream), allocate_(std::move(allocate)) {}

  std::optional<void*> stream() const override { return stream_; }

  std::shared_ptr<void> allocate(std::size_t bytes) override {
    const DeviceGuard use = use_device();
    return allocate_(bytes);
  }

  std::shared_ptr<void> allocate_for_host(std::size_t bytes) override {
    const DeviceGuard use = use_device();
    return gpu_.pinned_results.take(bytes);
  }

  void wait() override {
    const DeviceGuard use = use_device();
    gpu_.api->synchronize(stream_);
  }

  void copy_bytes(void* to, const void* from, std::size_t bytes) override {
    const DeviceGuard use = use_device();
    if (bytes > 0) gpu_.api->copy(to, from, bytes, stream_);
  }

  void zero_bytes(void* memory, std::size_t bytes) override {
    const DeviceGuard use = use_device();
    if (bytes > 0) gpu_.api->fill(memory, 0, bytes, stream_);
  }

  void copy_many(std::span<const simd::Copy> copies, float factor) override {
    const DeviceGuard use = use_device();
    kernels().copy_many(copies, factor, stream_);
  }

  void convert(simd::Target to, simd::Source from, std::size_t count) override {
    const bool widens = to.type == DType::f32;
    const DeviceGuard use = use_device();
    kernels().reduce_many(
        {.type = widens ? from.type : to.type, .wide_contributions = !widens, .wide_target = widens},
        {{static_cast<const std::byte*>(from.data)}, 1}, to.data, count, stream_);
  }

  void apply(const workspace::Elementwise& operation) override {
    const DeviceGuard use = use_device();
    if (operation.count > 0) kernels().apply_formula(operation, stream_);
  }

  double norm(std::span<const float> values) override {
    std::array<double, codecs::squares_totals> totals{};
    const std::shared_ptr<void> results = allocate_for_host(sizeof totals);
    const DeviceGuard use = use_device();
    kernels().sum_squares(values, static_cast<double*>(results.get()), stream_);
    wait();
    std::memcpy(totals.data(), results.get(), sizeof totals);
    return std::sqrt(codecs::pairwise_sum(totals));
  }

  void mark_non_finite(std::span<const float> values, std::uint32_t* mark, std::uint32_t label) override {
    const DeviceGuard use = use_device();
    if (!values.empty()) kernels().mark_non_finite(values, mark, label, stream_);
  }

 private:
  DeviceGuard use_device() const { return {*gpu_.api, gpu_.number}; }

  KernelApi& kernels() const { return gpu_.api->kernels(); }

  Gpu& gpu_;
  Stream stream_;
  Allocator allocate_;
};

}  // namespace

std::unique_ptr<workspace::Workspace> make_workspace(Gpu& gpu, Stream stream, Allocator allocate) {
  return std::make_unique<GpuWorkspace>(gpu, stream, std::move(allocate));
}

}  // namespace tutti::cuda
