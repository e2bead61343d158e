#include "reducer/gradient_buffer.hpp"

#include <algorithm>
#include <utility>

namespace tutti::reducer {
namespace {

bool all_zero(std::span<const float> values) {
  return std::ranges::all_of(values, [](float value) { return value == 0; });
}

class HostGradientBuffer final : public GradientBuffer {
 public:
  HostGradientBuffer(Communicator& communicator, std::size_t count)
      : buffer_(communicator.allocate<float>(count)) {}

  std::span<float> all() override { return buffer_.span(); }

  void zero(std::span<float> part) override { std::ranges::fill(part, 0.0F); }

  bool is_zero(std::span<const float> part) override { return all_zero(part); }

  void add(std::span<float> part, std::span<const float> values) override {
    for (std::size_t i = 0; i < part.size(); ++i) part[i] += values[i];
  }

  void divide(std::span<float> part, std::uint64_t divisor) override { simd::divide(part, divisor); }

  void add_partial_sum(std::span<float> part, std::size_t level) override {
    add(part, {partial_sum(part, level), part.size()});
  }

  void set_partial_sum(std::span<const float> part, std::size_t level) override {
    std::ranges::copy(part, partial_sum(part, level));
  }

  void copy(std::span<const simd::Copy> copies, float factor) override { simd::copy_many(copies, factor); }

 private:
  float* partial_sum(std::span<const float> part, std::size_t level) {
    while (partial_sums_.size() <= level) partial_sums_.emplace_back(buffer_.size());
    return partial_sums_[level].data() + (part.data() - buffer_.data());
  }

  Buffer<float> buffer_;
  std::vector<std::vector<float>> partial_sums_;  ///< each like the buffer
};

class DeviceGradientBuffer final : public GradientBuffer {
 public:
  DeviceGradientBuffer(workspace::Workspace& gpu, std::size_t count) : gpu_(gpu), buffer_(gpu) {
    buffer_.assign_zeros(count);
  }

  std::span<float> all() override { return buffer_.span(); }

  void zero(std::span<float> part) override { gpu_.zero(part); }

  bool is_zero(std::span<const float> part) override { return gpu_.norm(part) == 0; }

  /// Used only after a codec has changed, so it may wait for the copy.
  void add(std::span<float> part, std::span<const float> values) override {
    gpu_.add_from_host(part, values);
  }

  void divide(std::span<float> part, std::uint64_t divisor) override {
    gpu_.divide(part, static_cast<double>(divisor));
  }

  void add_partial_sum(std::span<float> part, std::size_t level) override {
    gpu_.add(part, partial_sum(part, level));
  }

  void set_partial_sum(std::span<const float> part, std::size_t level) override {
    gpu_.copy(partial_sum(part, level), part);
  }

  void copy(std::span<const simd::Copy> copies, float factor) override { gpu_.copy_many(copies, factor); }

 private:
  std::span<float> partial_sum(std::span<const float> part, std::size_t level) {
    while (partial_sums_.size() <= level) partial_sums_.emplace_back(gpu_).resize(all().size());
    return partial_sums_[level].span().subspan(static_cast<std::size_t>(part.data() - all().data()),
                                               part.size());
  }

  workspace::Workspace& gpu_;
  workspace::Array<float> buffer_;
  std::vector<workspace::Array<float>> partial_sums_;  ///< each like the buffer
};

}  // namespace

std::unique_ptr<GradientBuffer> make_gradient_buffer(Communicator& communicator, std::size_t count,
                                                     workspace::Workspace* gpu) {
  if (gpu == nullptr) return std::make_unique<HostGradientBuffer>(communicator, count);
  return std::make_unique<DeviceGradientBuffer>(*gpu, count);
}

}  // namespace tutti::reducer
