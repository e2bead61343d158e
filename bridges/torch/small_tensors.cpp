#include "small_tensors.hpp"

#include <ATen/ATen.h>
#include <ATen/TensorIterator.h>

#include <algorithm>
#include <cstdint>

namespace tutti::pytorch {
namespace {

bool is_plain_memory(const at::Tensor& tensor) {
  return tensor.is_cpu() && tensor.layout() == at::kStrided && !tensor.is_neg() && !tensor._is_zerotensor() &&
         !tensor.unsafeGetTensorImpl()->is_python_dispatch() && tensor.has_storage();
}

}  // namespace

float* memory_if_small(const at::Tensor& tensor) {
  if (!is_plain_memory(tensor) || tensor.scalar_type() != at::kFloat || !tensor.is_contiguous() ||
      tensor.numel() >= at::internal::GRAIN_SIZE)
    return nullptr;
  return tensor.mutable_data_ptr<float>();
}

at::Tensor concatenate_as_float(std::vector<at::Tensor> vectors) {
  const auto is_usual = [](const at::Tensor& each) {
    return is_plain_memory(each) && each.dim() == 1 &&
           (each.scalar_type() == at::kFloat || each.scalar_type() == at::kBFloat16);
  };
  if (!std::ranges::all_of(vectors, is_usual)) {
    const at::Device device = vectors.front().device();
    for (at::Tensor& each : vectors) each = each.to(device);
    return at::cat(vectors).to(at::kFloat);
  }
  std::int64_t count = 0;
  for (const at::Tensor& each : vectors) count += each.numel();
  at::Tensor all = at::empty({count}, at::kFloat);
  float* to = all.mutable_data_ptr<float>();
  for (const at::Tensor& each : vectors) {
    const auto append = [&](const auto* from) {
      for (std::int64_t i = 0, stride = each.stride(0); i < each.numel(); ++i) *to++ = from[i * stride];
    };
    each.scalar_type() == at::kFloat ? append(each.const_data_ptr<float>())
                                     : append(each.const_data_ptr<at::BFloat16>());
  }
  return all;
}

}  // namespace tutti::pytorch
